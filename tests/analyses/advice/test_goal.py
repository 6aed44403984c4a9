from __future__ import annotations

import pytest

from quorate.analyses.advice.goal import Goal
from quorate.core.errors import QuorateError

MEASURES = {"accuracy": 0.1, "test_loss": 2.3}


@pytest.mark.parametrize(
    ("text", "reached", "missed"),
    [
        ("accuracy=0.9", {"accuracy": 0.9}, {"accuracy": 0.89}),
        ("loss=0.5", {"test_loss": 0.4}, {"test_loss": 0.6}),
    ],
)
def test_goal_is_a_lower_bound_for_accuracy_and_an_upper_bound_for_loss(text, reached, missed):
    goal = Goal.parse(text, 100, MEASURES)
    assert (goal.is_met_by(reached), goal.is_met_by(missed), goal.is_met_by({})) == (True, False, False)
    assert str(goal) == text.replace("=", " ")


def test_step_goal_is_not_met_by_any_metric_value():
    goal = Goal.parse("steps=50", 100, MEASURES)
    assert (goal.steps, goal.target, str(goal)) == (50, None, "50 steps")
    assert not goal.is_met_by({"accuracy": 1.0})


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("accurcy=0.9", "did you mean `accuracy`?"),
        ("f1=0.9", "known: `accuracy`, `loss`, `steps`"),
        ("steps=0.5", "--target steps=1000"),
        ("fast", "--target accuracy=0.95"),
    ],
)
def test_a_typo_is_refused_with_a_hint(text, hint):
    with pytest.raises(QuorateError) as error:
        Goal.parse(text, 100, MEASURES)
    assert error.value.hint == hint


def test_default_goal_is_the_accuracy_or_else_the_loss():
    assert str(Goal.from_metrics(MEASURES, 10)) == "accuracy 0.1"
    assert str(Goal.from_metrics({"test_loss": 2.3}, 10)) == "loss 2.3"
    with pytest.raises(QuorateError, match="no test data"):
        Goal.from_metrics({}, 10)
