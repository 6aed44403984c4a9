"""An experiment: recipe variants, each run with the same seeds, and statistics on their differences."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from quorate.analyses.experiments.measure import COSTS, Measure, Wanted, metric_upper_bound, require_direction
from quorate.analyses.experiments.statistics import Difference, Interval, differences, interval, resolution
from quorate.analyses.experiments.trials import Outcome, run_trials
from quorate.analyses.experiments.variants import Variant
from quorate.core.errors import RecipeError, RunError
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.report.run_record import load
from quorate.runs.report.target import Target
from quorate.runs.run import apply_overrides

Progress = Callable[[int, int], None]
"""Callback that receives the number of finished runs and the total."""


@dataclass(frozen=True)
class Options:
    """Options for the runs of an experiment.

    Args:
        seeds: number of seeds.
        first: the first seed; the others follow consecutively.
        workers: number of workers, overriding that of the recipes.
        cluster: a cluster file, overriding the recipes' cluster.
        data: the folder of data sets.
        processes: number of runs that train in parallel; None: one for each core.
        fresh: whether to repeat the runs whose results are stored.
    """

    seeds: int = 5
    first: int = 0
    workers: int | None = None
    cluster: Path | None = None
    data: Path | None = None
    processes: int | None = None
    progress: Progress = lambda done, total: None
    fresh: bool = False

    def __post_init__(self) -> None:
        """Raise `RecipeError` unless there is at least one seed."""
        if self.seeds < 1:
            raise RecipeError(f"an experiment needs at least one seed, got {self.seeds}", "--seeds 5")

    def recipes(self, variant: Variant) -> list[Recipe]:
        """Return the recipes of a variant's runs, one for each seed."""
        chosen = apply_overrides(variant.recipe, self.first, self.workers, self.cluster)
        return [replace(chosen, seed=self.first + number) for number in range(self.seeds)]


@dataclass(frozen=True)
class Row:
    """A variant with its runs.

    Args:
        outcomes: the outcome of each run, by seed.
        tuned: setting values chosen by tuning, by key.
        notes: caveats to show with the variant's results.
        tuning_runs: the runs by which its settings were chosen.
    """

    variant: Variant
    outcomes: Mapping[int, Outcome]
    tuned: Mapping[str, Any] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    tuning_runs: tuple[Outcome, ...] = ()

    @property
    def name(self) -> str:
        """The name of the variant."""
        return self.variant.name

    @property
    def failures(self) -> list[str]:
        """The error messages of the failed runs."""
        return [each.failed for each in self.outcomes.values() if each.failed]

    @property
    def selected_on_test(self) -> bool:
        """Whether early stopping has selected the model of any run on the test data."""
        return any(each.result.get("selected_on") == "test" for each in self.outcomes.values())

    def values(self, measure: Measure) -> dict[int, float]:
        """Return the metric's value by seed; {} if any run lacks one, as a mean of the rest would be too optimistic."""
        found = {seed: measure.value(each) for seed, each in self.outcomes.items()}
        return {} if None in found.values() else {seed: value for seed, value in found.items() if value is not None}

    def mean_cost(self, name: str) -> float | None:
        """Return the mean of a final cost, such as "bytes", over the successful runs; None if all failed."""
        found = [each.result[name] for each in self.outcomes.values() if not each.failed]
        return fmean(found) if found else None


@dataclass(frozen=True)
class Experiment:
    """The result of an experiment."""

    rows: tuple[Row, ...]
    measure: Measure

    @cached_property
    def values(self) -> dict[str, dict[int, float]]:
        """The metric values by variant name and seed, for the variants that have a value in every run."""
        found = {row.name: row.values(self.measure) for row in self.rows}
        return {name: values for name, values in found.items() if values}

    @cached_property
    def intervals(self) -> dict[str, Interval]:
        """The confidence interval of each variant's mean, by name."""
        step = resolution(each.values() for each in self.values.values())
        most = metric_upper_bound(
            self.measure.name, (value for each in self.values.values() for value in each.values())
        )
        found = {name: interval([*values.values()], step) for name, values in self.values.items()}
        if self.measure.name in COSTS and self.seeds > 1:
            return {name: replace(each, low=max(each.low, 0.0)) for name, each in found.items()}
        return {name: each.clip_to(most) for name, each in found.items()}

    @cached_property
    def deviations(self) -> dict[str, float]:
        """The standard deviation over the seeds, by name; 0 if there is a single seed."""
        return {name: stdev(each.values()) if len(each) > 1 else 0.0 for name, each in self.values.items()}

    @property
    def seeds(self) -> int:
        """The number of seeds of each variant."""
        return max(len(row.outcomes) for row in self.rows)

    @property
    def reused(self) -> int:
        """The number of runs that were taken from the cache, those for tuning included."""
        return len(
            {each.folder for row in self.rows for each in (*row.outcomes.values(), *row.tuning_runs) if each.reused}
        )

    @cached_property
    def gaps(self) -> dict[str, float]:
        """With a target: the mean cost between the evaluation that reached it and the one before, by name."""
        if (target := self.measure.target) is None:
            return {}
        known = [row for row in self.rows if row.name in self.values]
        return {
            row.name: fmean(_measure_gap(each, target, self.measure.name) for each in row.outcomes.values())
            for row in known
        }

    @cached_property
    def differences(self) -> list[Difference]:
        """The differences of all pairs, with simultaneous intervals, the clearest first."""
        return differences(self.values, gaps=self.gaps)

    @cached_property
    def _pairs(self) -> dict[tuple[str, str], Difference]:
        """Return the differences between variants, keyed by pairs of names in both orders."""
        return {(each.one, each.other): each for own in self.differences for each in (own, own.reverse())}

    @property
    def ranking(self) -> list[Row]:
        """The rows, the best mean first; those without a mean come last."""
        known = [row for row in self.rows if row.name in self.intervals]
        known.sort(key=lambda row: self.intervals[row.name].mean, reverse=self.measure.rises)
        return [*known, *(row for row in self.rows if row.name not in self.intervals)]

    def against(self, one: str, other: str) -> Difference | None:
        """Return the difference of two variants, `one` minus `other`; None if it is not known."""
        return self._pairs.get((one, other))

    def beaten_by(self, name: str) -> list[str]:
        """Return the names of the variants that are significantly better than `name`, the best first."""
        found = (self.against(row.name, name) for row in self.ranking)
        return [each.one for each in found if each and each.shown and (each.interval.mean > 0) == self.measure.rises]

    def seeds_needed(self, name: str) -> int | None:
        """Estimate how many seeds would separate a variant from the best; None if already decided, or out of reach."""
        difference = self.against(name, self.ranking[0].name)
        return None if difference is None or self.beaten_by(name) else difference.seeds_needed


def _measure_gap(outcome: Outcome, target: Target, cost: str) -> float:
    """Return the cost between the evaluation that reached the target and the previous evaluation."""
    record, key = load(outcome.folder), "step" if cost == "steps" else cost
    return (target.cost(record, key) or 0.0) - (target.least_cost(record, key) or 0.0)


def run_variants(variants: Sequence[Variant], options: Options) -> list[dict[int, Outcome]]:
    """Run each variant with all seeds, and return each variant's outcomes by seed.

    Raises:
        QuorateError: if a variant can't run, or all runs failed.
    """
    recipes = [options.recipes(variant) for variant in variants]
    flat = [recipe for each in recipes for recipe in each]
    found = run_trials(
        flat, options.data, options.processes, lambda done: options.progress(done, len(flat)), options.fresh
    )
    if found and all(each.failed for each in found):
        raise RunError(f"all runs failed; the first error was: {found[0].failed}")
    left = iter(found)
    return [{recipe.seed: next(left) for recipe in each} for each in recipes]


def run_experiment(variants: Sequence[Variant], options: Options, wanted: Wanted = None) -> Experiment:
    """Run each variant with all seeds, and return the `Experiment` that compares them.

    Args:
        wanted: the metric by which the variants are compared.
    """
    require_direction(wanted, [each.recipe for each in variants], options.data)
    found = run_variants(variants, options)
    rows = tuple(Row(variant, outcomes) for variant, outcomes in zip(variants, found, strict=True))
    return Experiment(rows, Measure.from_outcomes(wanted, [each for outcomes in found for each in outcomes.values()]))
