"""Scores an attack matrix: the metric to judge by, and each defence's worst case for each seed."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf, isfinite
from pathlib import Path
from statistics import fmean
from typing import Any

from quorate.analyses.experiments.measure import Measure, WithMode, metric_upper_bound
from quorate.analyses.runs import prepare_simulation, warn_of_problem
from quorate.core import metrics
from quorate.core.errors import RecipeError
from quorate.runs.devices import choose_shared_device
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training

Row = Mapping[str, Mapping[str, Any]]
"""Cells by attack and defence; see `quorate.analyses.attack_matrix.run`."""
Condition = tuple[str, str]
"""A partition of the data, and an attack."""


@dataclass(frozen=True)
class Criterion:
    """The metric by which an attack matrix is judged.

    Args:
        name: the name of a metric of the task, or "loss".
        higher: whether higher values are better.
        is_share: whether the metric is between 0 and 1, and higher is better, as with accuracy.
        untrained: the metric's value for the initial model. Unless `is_share`, the metric has no worst possible value,
            so a run that stopped or is worse than the initial model gets this score.
    """

    name: str = "accuracy"
    higher: bool = True
    is_share: bool = True
    untrained: float = 0.0

    @classmethod
    def for_recipe(
        cls, recipe: Recipe, data: Path | None, metric: str | None = None, mode: str | None = None
    ) -> Criterion:
        """Choose the metric for a recipe, and evaluate it on the untrained model.

        Args:
            metric: the metric's name; None: accuracy, or else the task's first metric, or else the loss.
            mode: "max" if higher values are better, "min" if lower ones are; None: the direction that the metric
                declares or its name implies.

        Raises:
            RecipeError: if the task has no such metric, its direction is unknown, or the model is not replicated.
        """
        choose_shared_device(recipe, None, warn_of_problem)  # once, instead of in each cell
        training = require_replicated(prepare_simulation(recipe, data).training)
        initial = training.evaluate(training.initial())
        initial["loss"] = initial.pop("test_loss")
        if metric is not None and metric not in initial:
            raise RecipeError(f"the task has no metric `{metric}`", f"--metric with one of {', '.join(initial)}")
        declared = metrics.read_directions(training.task.metrics)
        measure = Measure.select_from_names(WithMode(metric, mode or "auto"), list(initial), declared)
        untrained = initial[measure.name]
        is_share = measure.rises and metric_upper_bound(measure.name, [untrained]) == 1
        if not isfinite(untrained):
            raise RecipeError(f"`{measure.name}` of the untrained model is {untrained}", "--metric with another metric")
        return cls(measure.name, measure.rises, is_share, untrained)

    @property
    def sign(self) -> int:
        """+1 if higher values are better, otherwise -1."""
        return 1 if self.higher else -1

    def value(self, run: Mapping[str, Any]) -> float | None:
        """Return the metric of a run; 0 or infinite if it has stopped or diverged, None if it could not start."""
        if "failed" in run:
            return None
        found = run.get("metrics", {}).get(self.name, run.get(self.name))
        if "stopped" in run or found is None or not isfinite(found):
            return 0.0 if self.is_share else -self.sign * inf
        return float(found)

    def score(self, run: Mapping[str, Any]) -> float | None:
        """Return a run's finite score for comparisons; None if the run could not start.

        A metric in [0, 1] is capped at 1 - backdoor success rate; any other is never worse than the untrained model's.
        """
        value = self.value(run)
        if value is None:
            return None
        if self.is_share:
            return min(value, 1 - float(run.get("triggered") or 0))
        return value if metrics.is_better(value, self.untrained, self.higher) else self.untrained

    def values(self, cell: Mapping[str, Any] | None) -> list[float]:
        """Return a cell's metric value for each seed; empty if any of its runs could not start."""
        return _all_or_empty([self.value(run) for run in list_runs(cell)])

    def scores(self, cell: Mapping[str, Any] | None) -> list[float]:
        """Return a cell's score for each seed; empty if any of its runs could not start."""
        return _all_or_empty([self.score(run) for run in list_runs(cell)])

    def format_number(self, value: float, decimals: int = 1) -> str:
        """Format a value without its unit; a fraction is shown in percent."""
        return f"{100 * value:.{decimals}f}" if self.is_share else f"{value:.3g}"

    def text(self, value: float) -> str:
        """Format a value with its unit."""
        return self.format_number(value) + " %" * self.is_share


ACCURACY = Criterion()


def require_replicated(training: object) -> Training:
    """Return `training` if every worker holds the whole model; otherwise raise `RecipeError`."""
    if not isinstance(training, Training):
        raise RecipeError("attack matrices are for models that are replicated on all workers")
    return training


def list_runs(cell: Mapping[str, Any] | None) -> list[Mapping[str, Any]]:
    """Return the outcomes of a cell's runs, in the order of their seeds."""
    return list(cell.get("runs", [cell])) if cell else []


def _all_or_empty(values: list[float | None]) -> list[float]:
    """Return the values, or an empty list if any of them is None."""
    return [] if None in values else [each for each in values if each is not None]


def list_defences(tables: Mapping[str, Row]) -> list[str]:
    """Return the names of all defences in the tables of some partitions."""
    return list(dict.fromkeys(name for rows in tables.values() for row in rows.values() for name in row))


@dataclass(frozen=True)
class WorstCase:
    """A defence's scores under the attacks that harm it most.

    Args:
        by_seed: the worst score of each seed.
        condition: the partition and attack with the worst mean score.
    """

    by_seed: list[float]
    condition: Condition

    @property
    def mean(self) -> float:
        """The mean over the seeds."""
        return fmean(self.by_seed)


def find_worst_case(tables: Mapping[str, Row], defence: str, free: str, criterion: Criterion) -> WorstCase | None:
    """Return a defence's worst case; None if it has no result for an attack that other defences have results for.

    Args:
        tables: the rows of each partition.
        free: the name of the row without an attack.
    """
    scores = {
        (partition, attack): criterion.scores(row.get(defence))
        for partition, rows in tables.items()
        for attack, row in rows.items()
        if attack != free and any(criterion.scores(cell) for cell in row.values())
    }
    if not scores or not all(scores.values()):
        return None
    worst = min if criterion.higher else max
    condition = worst(scores, key=lambda each: fmean(scores[each]))
    return WorstCase([worst(each) for each in zip(*scores.values(), strict=True)], condition)
