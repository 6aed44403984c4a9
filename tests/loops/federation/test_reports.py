"""What scripts log, on its way to the lines of `metrics.jsonl` and back."""

from __future__ import annotations

import math
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import quorate
from quorate.core.errors import QuorateError, QuorateWarning
from quorate.loops import log
from quorate.loops.federation.server.measures import Measures, split_line
from quorate.loops.federation.server.recorded import Recorded
from quorate.loops.federation.worker.reports import Reports
from quorate.programs.rounds.messages import Report, Update
from tests.loops.federation.machines import create, make_batch, take_step


def test_a_report_has_the_means_the_steps_and_the_waiting_time_since_the_last_one():
    clock = SimpleNamespace(now=0.0)
    warnings = []
    reports = Reports(lambda: clock.now, None, warnings.append)
    for loss in (1.0, torch.tensor([2.0], requires_grad=True), torch.tensor(6)):
        assert reports.take(False) is None
        reports.add({"loss": loss, "odd": math.nan})
        clock.now += 0.25
        reports.begin_exchange()
        clock.now += 0.125
        reports.end_exchange()
    assert reports.take(False) == Report(steps=3, seconds=1.125, waited=0.375, values={"loss": 3.0})
    assert reports.take(True) is None
    assert "`odd` that is not finite" in warnings[0]


def test_the_server_learns_the_mean_of_all_that_a_script_logs(world):
    reports = []

    def note(packet):
        if isinstance(packet.header, Update) and packet.header.report:
            reports.append(packet.header.report)
        return packet

    def script(machine, **settings):
        model, optimizer = create()
        with quorate.distributed(model, optimizer, "local_sgd", period=4, steps=10, **settings):
            for step in range(10):
                machine.sleep(0.1)
                quorate.log(loss=step)
                take_step(model, optimizer, make_batch(0, step))

    world.start(script, 0).tamper = note
    world.run()
    assert [(each.steps, each.values["loss"]) for each in reports] == [(4, 1.5), (4, 5.5), (2, 8.5)]


@pytest.mark.parametrize("values", [{"loss": torch.ones(2)}, {"loss": "low"}, {"a\nb": 1}, {3: 1}])
def test_log_refuses_what_a_server_could_not_show_also_without_one(values):
    quorate.log(loss=1.0)
    with pytest.raises(QuorateError, match=r"one number|can't use the name"):
        quorate.log(values)


def test_the_runs_values_count_each_step_once_and_cannot_replace_the_servers():
    measures = Measures()
    measures.add(
        "a",
        Report(steps=3, seconds=2.0, waited=1.0, values={"loss": 1.0, "step": 7.0, "script/step": 8.0}),
        13,
        (10, 20),
    )
    measures.add("b", Report(steps=1, seconds=2.0, waited=0.0, values={"loss": 5.0}), 13, (1, 2))
    run, workers = split_line(measures.take_columns(13, 7.0, False))
    assert run == {"loss": 2.0, "script/step": 7.0, "script/script/step": 8.0, "waiting_share": 0.25}
    assert workers["b"] == {"loss": 5.0, "waiting_share": 0.0, "steps_per_second": 0.5, "bytes_up": 1, "bytes_down": 2}


def test_a_curve_is_limited_keeps_its_ends_and_follows_a_return():
    recorded = Recorded()
    for step in range(1, 5001):
        recorded.add({"step": step, "loss": 1 / step})
    steps = [step for step, _ in recorded.curves["loss"]]
    assert (steps[0] < 20, steps[-1], 400 < len(steps) <= 1000) == (True, 5000, True)
    recorded.add({"step": 100, "loss": 9.0})
    assert max(recorded.curves["loss"]) == (100, 9.0)


def test_a_report_has_the_mean_speed(tmp_path):
    recorded = Recorded()
    for step, seconds, speed in ((90, 9.0, 10.0), (91, 10.0, 1.0)):
        recorded.add({"step": step, "clock_seconds": seconds, "steps_per_second": speed})
    status = recorded.describe(tmp_path, {"status": "stopped", "result": None, "error": None})
    assert status.training.steps_per_second == 9.1


def test_a_validation_replaces_the_earlier_one_and_the_last_batch_does_not_replace_the_mean():
    reports = Reports(lambda: 0.0, None, print)
    for step in range(1, 9):
        reports.begin_exchange()
        if step == 8:
            assert reports.take(True).values == {"loss": 4.0, "val": 7.5}
        reports.add({"loss": step})
        if step in (3, 7, 8):
            for batch in range(2):
                reports.add({"val": step + batch})
    assert reports.take(True).values == {"val": 8.5}


def test_a_rare_value_leaves_with_the_next_update():
    reports = Reports(lambda: 0.0, 300, print)
    sent = []
    for step in range(1, 7):
        reports.add({"val": 1.0} if step == 4 else {"loss": 1.0})
        reports.begin_exchange()
        if reports.take(False):
            sent.append(step)
    assert sent[:2] == [3, 4]


def test_only_the_first_log_after_a_federations_end_gets_a_warning(world):
    ended = []

    def script(machine, **settings):
        model, optimizer = create()
        with quorate.distributed(model, optimizer, "local_sgd", period=2, steps=2, **settings):
            for step in range(2):
                take_step(model, optimizer, make_batch(0, step))
            quorate.log(val=1.0)
        with pytest.warns(QuorateWarning, match="does not show `test`") as caught:
            [quorate.log(test=each) for each in range(2)]
        ended.append(len(caught))

    world.start(script, 0)
    world.run()
    assert ended == [1]


def test_a_frameworks_value_arrives_or_gets_one_warning(monkeypatch):
    received = {}
    monkeypatch.setattr(log, "RECEIVERS", [received.update])
    monkeypatch.setattr(log, "_DROPPED", set())
    usual = {"Acc@1": np.array([0.5]), "mAP@0.5:0.95": np.float32(2), "top-5 (%)": np.True_, "损失": 3}
    values = usual | {"by class": [1, 2], "x" * 65: 1, "absent": None}
    with pytest.warns(QuorateWarning, match="does not show") as caught:
        log.log_numbers(values)
    log.log_numbers(values)
    assert len(caught) == 2
    assert list(map(float, received.values())) == [0.5, 2, 1, 3]


@pytest.mark.parametrize("logs_first", [False, True])
def test_a_last_evaluation_arrives_under_the_name_of_the_training_loss(logs_first):
    reports = Reports(lambda: 0.0, None, print)
    for step in range(5):
        reports.add({"loss": 9.0} if logs_first else {})
        reports.begin_exchange()
        reports.take(has_ended=step == 4)
        reports.add({} if logs_first else {"loss": 9.0})
    reports.add({"loss": 2.0})
    assert reports.take(has_ended=True).values == {"loss": 2.0}


def test_the_last_steps_value_counts_as_a_batchs_from_three_steps_in_a_row_on():
    for logged, is_sent in [((5, 6), True), ((4, 5, 6), False), ((1, 2, 3, 5, 6), True)]:
        reports = Reports(lambda: 0.0, None, print)
        for step in range(1, 7):
            reports.begin_exchange()
            reports.take(has_ended=step == 6)
            reports.add({"loss": step} if step in logged else {})
        assert (reports.take(has_ended=True) is not None) == is_sent


def test_a_usual_value_is_reported_once_a_second_and_a_gap_restarts_its_mean():
    clock = SimpleNamespace(now=0.0)
    reports = Reports(lambda: clock.now, None, print)
    sent = {}
    for step in range(1, 9):
        reports.add({} if step == 6 else {"loss": step})
        clock.now += 0.25
        reports.begin_exchange()
        if report := reports.take(has_ended=False):
            sent[step] = report.values["loss"]
    assert sent == {4: 2.5, 8: 7.5}


def test_only_the_first_32_names_are_reported_also_later():
    warnings = []
    reports = Reports(lambda: 0.0, None, warnings.append)
    names = [str(each) for each in range(33)]
    for order in (names, reversed(names)):
        reports.add(dict.fromkeys(order, 1.0))
        assert reports.take(has_ended=True).values.keys() == set(names[:32])
    assert "over 32 names" in warnings[0]


def test_a_late_value_gets_a_warning_only_between_the_last_report_and_the_next_loop(monkeypatch):
    switches = []
    receivers = []
    monkeypatch.setattr(f"{Reports.__module__}.set_late_warning", switches.append)
    monkeypatch.setattr(f"{Reports.__module__}.RECEIVERS", receivers)
    reports = Reports(lambda: 0.0, None, print)
    reports.take(has_ended=True)  # of a worker that sends no values
    receivers.append(reports.add)
    reports.take(has_ended=False)
    assert switches == [False]
    reports.take(has_ended=True)
    assert switches == [False, True]
