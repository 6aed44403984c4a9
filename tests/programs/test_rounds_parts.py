"""The small rules of a server of local steps, each by itself."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from quorate.programs.rounds.messages import Hello, Schedule, Upload
from quorate.programs.rounds.recovery import Recovery
from quorate.programs.rounds.scripts import Scripts
from quorate.programs.rounds.weights import Effort, compute_weights


def test_a_node_counts_by_its_processes_unless_all_batches_are_known():
    assert compute_weights({0: Effort(processes=3), 1: Effort(samples=8)}, "samples") == {0: 0.75, 1: 0.25}
    assert compute_weights({0: Effort(1.0, 8, 3), 1: Effort(samples=8)}, "samples") == {0: 0.5, 1: 0.5}
    assert compute_weights({0: Effort(processes=3), 1: Effort()}, "equal") == {0: 0.5, 1: 0.5}


def make_recovery(liars):
    return Recovery(SimpleNamespace(count_liars=lambda _: liars, needed_updates=2 * liars + 1))


@pytest.mark.parametrize(
    ("liars", "stored", "states", "sources"),
    [
        (0, 5, [(1, 6), (1, 8), (1, 7)], [1]),
        (0, None, [(1, 6), (1, 8), (0, -1)], [1]),
        (0, 5, [(1, 5), (1, 4), (2, 9)], []),
        (0, None, [(0, -1), (0, -1)], [0]),
        (1, 5, [(1, 6), (1, 9), (1, 7), (1, 8)], [1, 3, 2]),
        (1, 5, [(1, 6), (1, 7)], [1, 0]),
        (1, 5, [(1, 9), (1, 5)], None),
        (1, 5, [(1, 9), (1, 5), (1, 5)], []),
        (1, None, [(2, 99), (1, 6), (1, 6), (1, 7)], [3, 1, 2]),
        (1, None, [(2, 99), (1, 6), (1, 6)], None),
        (1, None, [(2, 99), (0, -1), (0, -1)], [1]),
    ],
)
def test_a_server_asks_for_the_newest_models_that_liars_cannot_set(liars, stored, states, sources):
    hellos = {
        at: Hello(process=at, training=training, version=version) for at, (training, version) in enumerate(states)
    }
    ahead = stored and [at for at, (training, version) in enumerate(states) if training == 1 and version > stored]
    assert make_recovery(liars).choose_sources(hellos, ahead) == sources


@pytest.mark.parametrize(("has_begun", "sources"), [(False, [1]), (True, [0])])
def test_another_worker_is_asked_if_no_upload_begins_within_a_minute(has_begun, sources):
    recovery = make_recovery(0)
    hellos = {each: Hello(process=each) for each in range(2)}
    assert recovery.take_requests([0], 0.0) == [0]
    assert not recovery.is_expected(1)
    if has_begun:
        recovery.is_expected(0)
    for now, expected in ((59.0, [0]), (61.0, sources)):
        assert recovery.take_requests([0], now) == []
        assert recovery.choose_sources(hellos, None) == expected


@pytest.mark.parametrize(("values", "expected"), [([7, 900, 8], 8), ([7, 900], 7), ([900, 7], 7)])
def test_a_recovered_model_is_the_median_with_the_stored_one_for_missing_workers(values, expected):
    def make_model(value):
        return Upload(version=value, step=2 * value), {"parameters": torch.tensor([1.0, -1.0]) * value}

    recovery = make_recovery(1)
    hellos = {worker: Hello(process=worker, version=6) for worker in range(len(values))}
    sources = recovery.choose_sources(hellos, list(hellos))
    for worker, value in enumerate(values):
        assert recovery.combine(sources, make_model(5)) is None
        recovery.add(worker, *make_model(value))
    upload, tensors, _ = recovery.combine(sources, make_model(5))
    assert (upload.version, upload.step) == (expected, 2 * expected)
    assert tensors["parameters"].tolist() == [expected, -expected]


@pytest.mark.parametrize(
    ("efforts", "weighting", "expected"),
    [
        ([(0.5, 0), (0.5, 0)], "samples", [0.5, 0.5]),
        ([(1, 0), (0.25, 0)], "samples", [0.68, 0.68]),  # the mean length is 0.8 * 1 + 0.2 * 0.25
        ([(1, 30), (1, 10)], "samples", [0.75, 0.25]),
        ([(1, 30), (1, 0)], "samples", [0.5, 0.5]),
        ([(1, 30), (0.5, 10)], "equal", [0.375, 0.75]),
        ([(1, 0), (0.1, 0)], "equal", [1.5 / 11, 15 / 11]),
        ([(1, 0), (0, 0)], "equal", [1.5 / 65, 96 / 65]),
    ],
)
def test_weights_are_those_of_fednova_within_limits(efforts, weighting, expected):
    weights = compute_weights({worker: Effort(*each) for worker, each in enumerate(efforts)}, weighting)
    assert list(weights.values()) == pytest.approx(expected)


@pytest.mark.parametrize("lie", [{"rates": (1e9, 1e9), "numbers": {"a": 1e9, "b": 1}}, {}, {"is_by_hand": True}])
def test_no_liar_sets_the_schedule(lie):
    honest = Schedule(step=9, made=9, rates=(0.5,), numbers={"a": 3}, calls=(1,))
    schedules = {1: Schedule(step=99, made=99, **lie), 2: honest}
    scripts = Scripts()
    scripts.add_schedules(schedules, schedules, 10, liars=1)
    assert scripts.schedule is None
    scripts.add_schedules(schedules | {3: honest, 4: honest}, range(5), 10, liars=1)
    assert scripts.schedule == honest.model_copy(update={"sources": (1, 2, 3)})


def test_a_process_that_connects_again_does_not_repeat_itself():
    scripts = Scripts()
    calls = [("batch", 5, 1), ("batch", 5, 1), ("generator", 5, 2), ("batch", 5, 2), ("batch", 0, 1), ("batch", 0, 2)]
    assert [scripts.is_repeated(*each) for each in calls] == [False, False, False, True, False, False]
