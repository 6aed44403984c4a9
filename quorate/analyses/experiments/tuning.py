"""Tunes each method's settings by grid search, with the same number of runs per method and without the test data.

Tuning runs use different seeds than the final runs, and are evaluated on the task's validation data, or else on a
held-out part of the training data. The reported results come from new models, which train on that part, too.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from statistics import fmean
from typing import Any

from quorate.analyses.experiments.experiment import Options, run_variants
from quorate.analyses.experiments.measure import Measure, Wanted, require_direction
from quorate.analyses.experiments.trials import Outcome
from quorate.analyses.experiments.variants import Grid, Variant, variants
from quorate.core.errors import RecipeError, RunError
from quorate.runs.recipe.builders import VALIDATION_SHARE

SHARE = 0.2
"""The fraction of the training data that is held out to compare settings."""
SEEDS = 3
_AWAY = 1000  # offset from the seeds of the final runs


@dataclass(frozen=True)
class Choice:
    """The best settings found for a method.

    Args:
        variant: the method with these settings.
        settings: the chosen values, by recipe key.
        notes: warnings about values at the edge of the grid, beyond which better ones may lie.
        runs: the outcomes of all combinations that were tried.
    """

    variant: Variant
    settings: Mapping[str, Any]
    notes: tuple[str, ...]
    runs: tuple[Outcome, ...] = ()


def tune_methods(methods: Sequence[Variant], grid: Grid, options: Options, wanted: Wanted, seeds: int) -> list[Choice]:
    """For each method, choose the grid combination with the best mean validation result over several seeds.

    Args:
        seeds: number of seeds for each combination.

    Raises:
        QuorateError: if a combination can't run, or all runs of a method failed.
    """
    if seeds < 1:
        raise RecipeError(f"tuning needs at least one seed, got {seeds}", "--tuning-seeds 3")
    tried = [variants(method, grid) for method in methods]
    flat = [_with_validation_split(each) for own in tried for each in own]
    require_direction(wanted, [each.recipe for each in flat], options.data)
    found = run_variants(flat, replace(options, seeds=seeds, first=options.first + _AWAY))
    measure = Measure.from_outcomes(wanted, [each for outcomes in found for each in outcomes.values()])
    chosen, left = list[Choice](), iter(found)
    for method, own in zip(methods, tried, strict=True):
        outcomes = [next(left) for _ in own]
        ranks = {place: _selection_key(each, measure) for place, each in enumerate(outcomes)}
        best = min(ranks, key=lambda place: ranks[place])
        if ranks[best][0] == inf:
            raise RunError(f"`{method.name}` has no {measure.title} with any value that was tried", "try other values")
        settings = own[best].settings
        variant = replace(own[best], name=method.name, settings=method.settings)
        runs = tuple(run for each in outcomes for run in each.values())
        chosen.append(Choice(variant, settings, tuple(describe_edge_values(settings, grid)), runs))
    return chosen


def _with_validation_split(variant: Variant) -> Variant:
    """Return the variant set to evaluate on validation data, and to skip a federation's per-client baselines."""
    baselines = {"comparison.clients": 0} if variant.recipe.compares_clients else {}
    return variant.with_values({f"task.{VALIDATION_SHARE}": SHARE, **baselines})


def _selection_key(outcomes: Mapping[int, Outcome], measure: Measure) -> tuple[float, float]:
    """Return a sort key that is smallest for the best settings: the mean metric, with ties broken by mean loss."""
    values = [measure.value(each) for each in outcomes.values()]
    known = [value for value in values if value is not None]
    if len(known) < len(values):
        return inf, inf
    losses = [each.measures.get("loss", inf) for each in outcomes.values()]
    return fmean(known) * (-1 if measure.rises else 1), fmean(losses)


def describe_edge_values(settings: Mapping[str, Any], grid: Grid) -> list[str]:
    """Return a warning for each chosen numeric value that is the smallest or the largest in its grid."""
    lines = []
    for key, value in settings.items():
        numbers = [each for each in grid[key] if isinstance(each, int | float) and not isinstance(each, bool)]
        if len(numbers) == len(grid[key]) > 1 and value in (min(numbers), max(numbers)):
            end = "smallest" if value == min(numbers) else "largest"
            lines.append(f"{key} = {value:g} is the {end} value that was tried: others beyond it may be better")
    return lines
