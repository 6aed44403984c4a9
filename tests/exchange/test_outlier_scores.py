"""Scores of workers, and the file that holds them."""

from __future__ import annotations

import json
import math

import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.prng import Rand, StepContext
from quorate.exchange.outlier_scores import OutlierLog, OutlierScores, merge, scores
from tests.tiny import randn


@given(n=st.integers(3, 9), d=st.integers(1, 20), seed=st.integers(0, 99), size=st.floats(1e-3, 1e3))
def test_scores_are_scale_and_shift_invariant_with_median_one(n, d, seed, size):
    updates = randn(n, d, seed=seed, dtype=torch.float64)
    combined = updates.mean(0)
    found = scores(updates, combined)
    assert sorted(found)[n // 2] == 1
    moved = scores(size * updates + 3, size * combined + 3)
    assert all(math.isclose(a, b, rel_tol=1e-6, abs_tol=1e-9) for a, b in zip(found, moved, strict=True))


def test_nan_scores_infinity_and_equal_updates_score_zero():
    updates = torch.zeros(4, 3)
    assert scores(updates, torch.zeros(3)) == (0, 0, 0, 0)
    updates[2, 1] = torch.nan
    assert scores(updates, torch.zeros(3)) == (0, 0, math.inf, 0)


def lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def made(step, scores_of, rank=0, peer_to_peer=False):
    return OutlierScores(
        StepContext(step, rank, 4, Rand(0)), tuple(scores_of), lambda: tuple(scores_of.values()), peer_to_peer
    )


def test_the_highest_score_that_anyone_has_given_is_written_every_so_many_steps(tmp_path):
    log = OutlierLog(tmp_path, 0, 2, 0)
    for step in range(4):
        log.add(made(step, {0: 1.0, 3: 2.0 + step}, peer_to_peer=True))
        log.add(made(step, {3: 1.5, 1: math.inf}, rank=1, peer_to_peer=True))
    log.close()
    assert lines(tmp_path / "suspects.jsonl") == [
        {"step": 2, "scores": {"0": 1.0, "1": None, "3": 3.0}},
        {"step": 4, "scores": {"0": 1.0, "1": None, "3": 5.0}},
    ]


def test_scores_of_workers_that_are_ahead_wait_for_those_that_are_behind(tmp_path):
    log = OutlierLog(tmp_path, 0, 1, 0)
    log.add(made(0, {0: 1.0, 1: 3.0}, peer_to_peer=True))
    log.add(made(1, {0: 1.0}, peer_to_peer=True))
    log.add(made(0, {2: 2.0, 1: 1.0}, rank=2, peer_to_peer=True))
    assert not list(tmp_path.iterdir())
    log.done(1)
    assert lines(tmp_path / "suspects.jsonl") == [{"step": 1, "scores": {"0": 1.0, "1": 3.0, "2": 2.0}}]
    log.add(made(1, {2: 5.0}, rank=2, peer_to_peer=True))
    log.close()
    assert lines(tmp_path / "suspects.jsonl")[1:] == [{"step": 2, "scores": {"0": 1.0, "2": 5.0}}]


def test_the_files_of_real_workers_are_joined(tmp_path):
    merge(tmp_path)
    assert not list(tmp_path.iterdir())
    for rank, scores_of in ((0, {0: 1.0, 1: 2.0}), (1, {1: 1.0, 2: math.inf}), (2, {2: 1.0, 0: 3.0})):
        log = OutlierLog(tmp_path, rank, 1, 0)
        for step in range(2 + rank):
            log.add(made(step, scores_of, rank=rank, peer_to_peer=True))
        log.close()
    merge(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["suspects.jsonl"]
    whole = {"0": 3.0, "1": 2.0, "2": None}
    assert lines(tmp_path / "suspects.jsonl") == [
        {"step": 1, "scores": whole},
        {"step": 2, "scores": whole},
        {"step": 3, "scores": whole | {"1": 1.0}},
        {"step": 4, "scores": {"0": 3.0, "2": 1.0}},
    ]


def test_resuming_discards_later_score_lines(tmp_path):
    first = OutlierLog(tmp_path, 0, 1, 0)
    for step in range(5):
        first.add(made(step, {0: 1.0}))
    first.close()
    again = OutlierLog(tmp_path, 0, 1, 2)
    again.add(made(2, {0: 7.0}))
    again.close()
    assert [line["step"] for line in lines(tmp_path / "suspects.jsonl")] == [1, 2, 3]


def test_other_processes_write_only_scores_that_they_alone_have(tmp_path):
    log = OutlierLog(tmp_path, 2, 1, 0)
    log.add(made(0, {0: 1.0}, rank=2))  # all have combined the same
    assert not list(tmp_path.iterdir())
    log.add(made(1, {0: 1.0}, rank=2, peer_to_peer=True))
    log.add(made(2, {0: 1.0}, rank=0))  # it is the server
    log.close()
    assert [line["step"] for line in lines(tmp_path / "suspects-2.jsonl")] == [2, 3]


def test_scores_that_are_not_written_are_not_computed(tmp_path):
    def never():
        raise AssertionError("asked for")

    log = OutlierLog(tmp_path, 2, 10, 0)
    log.add(OutlierScores(StepContext(0, 0, 4, Rand(0)), (0, 1), never))
    log.add(OutlierScores(StepContext(9, 2, 4, Rand(0)), (0, 1), never))
    log.close()
    assert not list(tmp_path.iterdir())
