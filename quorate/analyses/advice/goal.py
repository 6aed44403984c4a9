"""The goal that a training run must reach: a metric value, or a number of steps."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from quorate.core.errors import RecipeError, suggestion
from quorate.runs.report.target import Target

_STEPS, _LOSS = "steps", "test_loss"
_LONGER = 3  # times the recipe's steps: what a strategy may need that learns less in each


@dataclass(frozen=True)
class Goal:
    """The goal that every strategy must reach: a metric value within a step budget, or a number of steps.

    Args:
        target: the metric and the value to reach; None if the goal is to complete all steps.
        steps: maximum number of steps or, without a target, the required number.
    """

    target: Target | None
    steps: int

    @classmethod
    def parse(
        cls, text: str, steps: int, measures: Collection[str], declared: Mapping[str, bool] | None = None
    ) -> Goal:
        """Parse a goal such as `accuracy=0.95`, `loss=0.2` or `steps=1000`.

        Args:
            steps: number of steps in the recipe.
            measures: names of the task's metrics.
            declared: directions that the task's metrics declare, by name.

        Raises:
            QuorateError: if the text is malformed, the task has no such metric, or the metric's direction is unknown.
        """
        target = Target.parse(text)
        if target.measure == _STEPS:
            if target.level < 1 or target.level != int(target.level):
                raise RecipeError(f"`{text}` is not a valid number of steps", "--target steps=1000")
            return cls(None, int(target.level))
        name = _LOSS if target.measure == "loss" and "loss" not in measures else target.measure
        if name not in measures:
            known = [*("loss" if each == _LOSS else each for each in measures), _STEPS]
            raise RecipeError(f"the task has no metric `{target.measure}`", suggestion(target.measure, known))
        return cls(Target(name, target.level, target.mode).with_direction(declared), _LONGER * steps)

    @classmethod
    def from_metrics(cls, measures: Mapping[str, float], steps: int) -> Goal:
        """Return the goal of matching a run with these metrics: its accuracy if it has one, otherwise its loss."""
        name = "accuracy" if "accuracy" in measures else _LOSS
        if name not in measures:
            raise RecipeError(
                "the task has no test data, so there is no metric to use as a target", "--target steps=1000"
            )
        return cls(Target(name, measures[name]), _LONGER * steps)

    def __str__(self) -> str:
        if self.target is None:
            return f"{self.steps} steps"
        name = "loss" if self.target.measure == _LOSS else self.target.measure
        return f"{name} {self.target.level:.4g}"

    def is_met_by(self, measures: Mapping[str, float]) -> bool:
        """Return whether the metrics reach the target; always False if the goal is a number of steps."""
        return self.target is not None and self.target.is_reached_by(measures.get(self.target.measure))
