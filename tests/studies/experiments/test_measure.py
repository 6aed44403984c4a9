"""What is compared, and which end of it is better."""

from __future__ import annotations

import json

import pytest

from quorate.core.errors import QuorateError
from quorate.runs.report.target import Target
from quorate.studies.experiments.measure import Measure, wanted
from tests.studies.experiments.made import outcome


def test_the_accuracy_is_compared_or_what_there_is():
    assert Measure.of(None, [outcome(0.5)]).name == "accuracy"
    assert Measure.of(None, [outcome(0.5, metrics={"rmse": 3.0}, accuracy=None)]).name == "rmse"
    assert Measure.of("bytes", [outcome(0.5), outcome(None)]).value(outcome(0.5)) == 1000
    with pytest.raises(QuorateError, match="no measure `acuracy`\nhint: did you mean `accuracy`"):
        Measure.of("acuracy", [outcome(0.5)])


@pytest.mark.parametrize(("name", "rises"), [("accuracy", True), ("loss", False), ("rmse", False), ("bytes", False)])
def test_less_is_better_of_losses_and_costs(name, rises):
    assert Measure(name).rises == rises


@pytest.mark.parametrize(
    ("metric", "value", "title", "text"),
    [
        (None, 2.0, "time until accuracy 0.35", "2.00 s"),
        ("steps", 4, "steps until accuracy 0.35", "4"),
        ("bytes", 400, "bytes until accuracy 0.35", "400 B"),
    ],
)
def test_a_target_is_compared_by_what_it_takes_to_reach_it(metric, value, title, text, tmp_path):
    lines = [{"step": step, "clock_seconds": step / 2, "bytes": 100 * step, "accuracy": step / 10} for step in (2, 4)]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    run, until = outcome(0.6, str(tmp_path)), wanted("accuracy=0.35", metric)
    measure = Measure(until.cost, until.target)
    assert (measure.value(run), measure.title, measure.text(value)) == (value, title, text)
    assert not measure.rises
    assert Measure(until.cost, Target("accuracy", 0.95)).value(run) is None


def test_what_does_not_lead_to_a_target_is_refused():
    with pytest.raises(QuorateError, match="`step` is nothing that it takes"):
        wanted("accuracy=0.9", "step")
