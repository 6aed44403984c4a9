"""`on_evaluation` receives each evaluation of `metrics.jsonl` once, with the training loss."""

from __future__ import annotations

import pytest

import quorate
from quorate.core.jsonl import read_tail, write_lines
from quorate.runs.evaluations import EvaluationFollower


@pytest.mark.slow
@pytest.mark.usefixtures("without_reports")
@pytest.mark.parametrize(
    "options",
    [
        {"steps": 5},
        {"steps": 4},
        {"steps": 6, "lr": 30.0, "early_stopping": {"metric": "test_loss", "patience": 1}},
        {"program": {"name": "federated", "cohort": 2}, "rounds": 3},
    ],
)
@pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")
def test_the_calls_are_the_recorded_evaluations(options, tmp_path):
    seen = []
    quick = {"record": {"evaluate": 2}, "diagnosis": {"trials": 0.0}, "out": tmp_path / "run"}
    run = quorate.simulate("first_run", 2, on_evaluation=lambda *call: seen.append(call), **quick, **options)
    names = ("train_loss", "test_loss", "accuracy")
    recorded = [(line["step"], *map(line.get, names)) for line in run.metrics if "test_loss" in line]
    assert [(step, *map(line.get, names)) for step, line in seen] == recorded
    assert seen[-1][1]["test_loss"] == run.loss


def test_a_line_of_real_workers_waits_for_the_losses_of_all(tmp_path):
    seen, line = [], {"step": 2, "bytes": 10, "train_loss": 1.0}
    follower = EvaluationFollower(tmp_path, lambda *call: seen.append(call), (), lambda step: False, lambda *_: None)
    write_lines(tmp_path / "metrics.jsonl", [line | {"test_loss": 0.5}])
    write_lines(tmp_path / "metrics-00001.jsonl", [])
    follower.poll()
    assert not seen
    write_lines(tmp_path / "metrics-00001.jsonl", [line | {"train_loss": 3.0}])
    follower.poll()
    follower.finish()
    assert seen == [(2, {"bytes": 20, "train_loss": 2.0, "test_loss": 0.5, "ranks": 2})]


@pytest.mark.parametrize("after", [-1, 500, 1999])
def test_read_tail_returns_all_lines_after_a_step(after, tmp_path):
    write_lines(tmp_path / "lines", [{"step": step} for step in range(2000)])
    steps = [line["step"] for line in read_tail(tmp_path / "lines", after)]
    assert steps == list(range(steps[0], 2000))
    assert steps[0] <= max(after, 0)
