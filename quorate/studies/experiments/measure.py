"""The measure by which an experiment compares: one at the end of a run, or the time until a target."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf, isfinite
from typing import Any, NamedTuple

from quorate.core import units
from quorate.core.errors import RecipeError, suggestion
from quorate.runs.report.run_record import load
from quorate.runs.report.target import Target
from quorate.studies.experiments.trials import Outcome

COSTS = {"clock_seconds": units.seconds, "bytes": units.size, "steps": units.count}
"""What every run has taken at its end."""
_UNTIL = {"clock_seconds": "time", "bytes": "bytes", "steps": "steps"}
_IN_CURVES = {"steps": "step"}
"""Costs that have another name in the lines of `metrics.jsonl`."""
_FALLS = ("loss", "error", "rmse", "perplexity")  # in the names of measures of which less is better


class Until(NamedTuple):
    """What it takes to reach a target: one of `COSTS`."""

    target: Target
    cost: str


Wanted = str | Until | None
"""A measure's name, or what it takes to reach a target; None: accuracy, or else the first metric or the loss."""


def wanted(target: str | None, metric: str | None) -> Wanted:
    """Return the measure that a user asks for: a metric, or what it takes to reach a target, by default the time.

    Raises:
        QuorateError: if the target is of another form, or the metric is nothing that it takes to reach one.
    """
    if target is None:
        return metric
    if metric is not None and metric not in COSTS:
        raise RecipeError(
            f"`{metric}` is nothing that it takes to reach a target; that is one of {', '.join(COSTS)}",
            suggestion(metric, COSTS),
        )
    return Until(Target.parse(target), metric or "clock_seconds")


@dataclass(frozen=True)
class Measure:
    """A measure.

    Args:
        name: of a metric, "loss", or one of `COSTS`.
        target: if given, the measure is the cost until it was reached.
    """

    name: str
    target: Target | None = None

    @classmethod
    def of(cls, name: Wanted, outcomes: Sequence[Outcome]) -> Measure:
        """Return a measure that all runs have.

        Raises:
            QuorateError: if there is none of that name.
        """
        if isinstance(name, Until):
            records = [load(each.folder) for each in outcomes if not each.failed][:1]
            return cls(name.cost, name.target.found_in(records))
        known = [each.measures for each in outcomes if not each.failed]
        common = [each for each in (known[0] if known else {}) if all(each in others for others in known)]
        if name is None:
            ranked = sorted(common, key=lambda each: (each != "accuracy", each == "loss"))
            return cls(ranked[0] if ranked else "clock_seconds")
        if known and name not in (*common, *COSTS):
            raise RecipeError(f"the runs have no measure `{name}`", suggestion(name, [*common, *COSTS]))
        return cls(name)

    @property
    def rises(self) -> bool:
        """Whether more is better."""
        return self.target is None and self.name not in COSTS and not any(word in self.name for word in _FALLS)

    @property
    def title(self) -> str:
        """What it is called, e.g. "test accuracy"."""
        if self.target is not None:
            return f"{_UNTIL[self.name]} until {self.target}"
        return {"clock_seconds": "time on the run's clock", "bytes": "bytes sent"}.get(self.name, f"test {self.name}")

    def value(self, outcome: Outcome) -> float | None:
        """Return the value of a run; None if it has failed or has not reached the target."""
        if outcome.failed:
            return None
        if self.target is not None:
            return _first(outcome.curve, self.target, _IN_CURVES.get(self.name, self.name))
        found = outcome.measures.get(self.name, outcome.result.get(self.name))
        return float(found) if found is not None and isfinite(found) else None

    def signed(self, value: float) -> str:
        """Return a difference of two values as people read it."""
        return ("\N{MINUS SIGN}" if value < 0 else "+") + self.text(abs(value))

    def text(self, value: float | None) -> str:
        """Return a value as people read it."""
        if value is not None and not isfinite(value):
            return units.NOTHING
        if self.name in COSTS:
            return COSTS[self.name](value)
        return units.NOTHING if value is None else f"{value:.4f}" if abs(value) < 100 else f"{value:.4g}"


def largest(name: str) -> float:
    """Return the largest possible value of a measure."""
    return 1.0 if name in ("accuracy", "auc", "f1") else inf


def _first(curve: Sequence[Mapping[str, Any]], target: Target, cost: str) -> float | None:
    """Return the cost at the first evaluation that has reached a target."""
    return next((point[cost] for point in curve if target.reached(point.get(target.measure))), None)
