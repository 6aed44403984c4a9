"""The metric by which an experiment compares variants: a final value, or the cost of reaching a target."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf, isfinite
from pathlib import Path
from typing import Any, NamedTuple

from quorate.analyses.experiments.trials import Outcome
from quorate.core import metrics, units
from quorate.core.errors import RecipeError, suggestion
from quorate.runs.recipe.builders import load_task
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.report.run_record import load
from quorate.runs.report.target import Target

COSTS = {"clock_seconds": units.seconds, "bytes": units.size, "steps": units.count}
"""The total costs that every run reports, each with its formatting function."""
_UNTIL = {"clock_seconds": "time", "bytes": "bytes", "steps": "steps"}
_IN_CURVES = {"steps": "step"}
"""Costs that have another name in the lines of `metrics.jsonl`."""
_GIVE_MODE = '--mode {0} (in Python: mode="{0}")'


class Until(NamedTuple):
    """A request to compare by the cost (one of `COSTS`) of reaching a target."""

    target: Target
    cost: str


class WithMode(NamedTuple):
    """A metric with an explicit direction, "min" or "max"; the name None means the default metric."""

    name: str | None
    mode: str


Wanted = str | WithMode | Until | None
"""The requested metric: a name, or the cost of reaching a target; None: accuracy, else the first metric or the loss."""


def parse_metric_options(target: str | None, metric: str | None, mode: str | None = None) -> Wanted:
    """Parse the user's options into the metric to compare by; with a target, the cost (default: time) to reach it.

    Args:
        mode: "max" if higher values of the metric, or of the target's metric, are better; "min" if lower ones are.

    Raises:
        QuorateError: if the target is malformed, or a target is given and the metric is not one of `COSTS`.
    """
    metrics.higher_is_better("", mode)  # refuses an invalid mode
    if target is None:
        return metric if mode is None else WithMode(metric, mode)
    if metric is not None and metric not in COSTS:
        raise RecipeError(
            f"`{metric}` is not a cost of reaching a target; use one of {', '.join(COSTS)}",
            suggestion(metric, COSTS),
        )
    return Until(Target.parse(target, mode), metric or "clock_seconds")


def require_direction(wanted: Wanted, recipes: Iterable[Recipe], data: Path | None) -> None:
    """Check, before any training, that it is known whether higher or lower values of the metric are better.

    Raises:
        RecipeError: if the direction is unknown, or the tasks have no such metric.
    """
    name, mode = (wanted.target.measure, wanted.target.mode) if isinstance(wanted, Until) else _split_mode(wanted)
    if metrics.higher_is_better(name or "", mode) is not None:
        return
    distinct = {repr((recipe.folder, recipe.tables["task"])): recipe for recipe in recipes}
    tasks = [
        getattr(load_task(each.tables["task"], each.tables["program"], each.folder, data), "metrics", {})
        for each in distinct.values()
        if name or ":" in each.tables["task"]["name"] or each.task_properties.imports_script
    ]  # the metrics of built-in tasks have well-known names
    if not tasks or len(tasks) < len(distinct):
        return
    common = [each for each in tasks[0] if all(each in others for others in tasks)]
    declared = metrics.join_directions(map(metrics.read_directions, tasks))
    if not isinstance(wanted, Until):
        Measure.select_from_names(wanted, [*common, "loss"], declared)
    elif name in common:  # a target may also name what a program records
        wanted.target.with_direction(declared)


def _split_mode(wanted: str | WithMode | None) -> tuple[str | None, str]:
    """Return a metric's name and mode; the mode is "auto" unless a `WithMode` is given."""
    return wanted if isinstance(wanted, WithMode) else (wanted, "auto")


@dataclass(frozen=True)
class Measure:
    """The metric by which an experiment compares its runs.

    Args:
        name: a metric's name, "loss", or one of `COSTS`.
        target: if given, the value compared is the cost of reaching this target.
        mode: "max" if higher values are better, "min" if lower ones are; "auto": inferred from the name.
    """

    name: str
    target: Target | None = None
    mode: str = field(default="auto", compare=False)

    @classmethod
    def from_outcomes(cls, name: Wanted, outcomes: Sequence[Outcome]) -> Measure:
        """Resolve the requested metric against the metrics that all successful runs report.

        Raises:
            QuorateError: if there is none of that name, or its direction is unknown.
        """
        if isinstance(name, Until):
            records = [load(each.folder) for each in outcomes if not each.failed][:1]
            return cls(name.cost, name.target.found_in(records))
        known = [each.measures for each in outcomes if not each.failed]
        common = [each for each in (known[0] if known else {}) if all(each in others for others in known)]
        if not known and isinstance(name, str):
            return cls(name)
        return cls.select_from_names(
            name, common, metrics.join_directions(each.result.get("higher_is_better") for each in outcomes)
        )

    @classmethod
    def select_from_names(
        cls, wanted: str | WithMode | None, names: Sequence[str], declared: Mapping[str, bool]
    ) -> Measure:
        """Select the requested or default metric from `names`, and resolve its direction; see `from_outcomes`.

        Args:
            declared: directions that the task's metrics declare, by name.
        """
        name, mode = _split_mode(wanted)
        if name is None:
            name = min(names, key=lambda each: (each != "accuracy", each == "loss"), default="clock_seconds")
        if name not in (*names, *COSTS):
            raise RecipeError(f"the runs have no metric `{name}`", suggestion(name, [*names, *COSTS]))
        return cls(name, mode=metrics.to_mode(metrics.require_direction(name, mode, declared, fix=_GIVE_MODE)))

    @property
    def rises(self) -> bool:
        """Whether higher values are better."""
        return self.target is None and metrics.require_direction(self.name, self.mode, fix=_GIVE_MODE)

    @property
    def title(self) -> str:
        """The display name, e.g. "test accuracy"."""
        if self.target is not None:
            return f"{_UNTIL[self.name]} until {self.target}"
        return {"clock_seconds": "time on the run's clock", "bytes": "bytes sent"}.get(self.name, f"test {self.name}")

    def value(self, outcome: Outcome) -> float | None:
        """Return the value of a run; None if it has failed or has not reached the target."""
        if outcome.failed:
            return None
        if self.target is not None:
            return _cost_to_target(outcome.curve, self.target, _IN_CURVES.get(self.name, self.name))
        found = outcome.measures.get(self.name, outcome.result.get(self.name))
        return float(found) if found is not None and isfinite(found) else None

    def format_signed(self, value: float) -> str:
        """Format a difference of two values with an explicit sign."""
        return ("\N{MINUS SIGN}" if value < 0 else "+") + self.text(abs(value))

    def text(self, value: float | None) -> str:
        """Format a value of this metric for display."""
        if value is not None and not isfinite(value):
            return units.NOTHING
        if self.name in COSTS:
            return COSTS[self.name](value)
        return units.NOTHING if value is None else f"{value:.4f}" if abs(value) < 100 else f"{value:.4g}"


def metric_upper_bound(name: str, values: Iterable[float] = ()) -> float:
    """Return 1 if the metric is a fraction and all values lie in [0, 1]; otherwise infinity."""
    return 1.0 if metrics.bounds(name) == (0, 1) and all(0 <= each <= 1 for each in values) else inf


def _cost_to_target(curve: Sequence[Mapping[str, Any]], target: Target, cost: str) -> float | None:
    """Return the cost at the first evaluation that has reached a target."""
    return next((point[cost] for point in curve if target.is_reached_by(point.get(target.measure))), None)
