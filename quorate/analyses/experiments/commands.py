"""The `compare` and `sweep` entry points, shared by the command line and the Python API."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from quorate.analyses.experiments import tuning
from quorate.analyses.experiments.experiment import Experiment, Options, run_experiment
from quorate.analyses.experiments.measure import COSTS, Wanted
from quorate.analyses.experiments.variants import Grid, Variant, make_names_unique, variants
from quorate.core.errors import RecipeError
from quorate.runs.recipe.builders import VALIDATION, VALIDATION_SHARE
from quorate.runs.recipe.given import Source

_ON_TEST_DATA = "selected on the test data, so its result is optimistic; `compare --tune` selects on validation data"


def compare(
    sources: Sequence[Source],
    options: Options,
    grid: Grid | None = None,
    wanted: Wanted = None,
    tuning_seeds: int = tuning.SEEDS,
) -> Experiment:
    """Run each recipe with several seeds, optionally after tuning it, and return the comparison.

    Args:
        grid: candidate values of settings; each recipe is tuned over them separately.
        wanted: the metric by which recipes are compared and settings are chosen.
        tuning_seeds: number of runs for each combination of values.

    Raises:
        QuorateError: if a recipe can't run.
    """
    methods = [Variant(name, source) for name, source in zip(_unique_recipe_names(sources), sources, strict=True)]
    if not grid:
        return run_experiment(methods, options, wanted)
    chosen = tuning.tune_methods(methods, grid, options, wanted, tuning_seeds)
    found = run_experiment([each.variant for each in chosen], options, wanted)
    rows = [
        replace(row, tuned=each.settings, notes=each.notes, tuning_runs=each.runs)
        for row, each in zip(found.rows, chosen, strict=True)
    ]
    return replace(found, rows=tuple(rows))


def _unique_recipe_names(sources: Sequence[Source]) -> list[str]:
    """Return a unique name for each recipe."""
    names = [source.name for source in sources]
    if len(set(names)) < len(names):
        names = [f"{source.folder.name}/{source.name}" for source in sources]
    return make_names_unique(names)


def sweep(source: Source, grid: Grid, options: Options, wanted: Wanted = None) -> Experiment:
    """Run a recipe with each combination of setting values in the grid, and return the comparison.

    Raises:
        QuorateError: if a combination can't run.
    """
    if not grid:
        raise RecipeError("a sweep needs values of at least one setting", "optimizer.lr=0.01,0.1")
    found = run_experiment(variants(Variant(source.name, source), grid), options, wanted)
    best = found.ranking[0]
    edges = tuple(tuning.describe_edge_values(best.variant.settings, grid))
    is_on_test_data = not {VALIDATION, VALIDATION_SHARE} & best.variant.recipe.tables["task"].keys()
    is_cost = found.measure.name in COSTS and found.measure.target is None
    notes = (*edges, *([_ON_TEST_DATA] if is_on_test_data and not is_cost and len(found.values) > 1 else []))
    rows = [replace(row, notes=notes) if row is best else row for row in found.rows]
    return replace(found, rows=tuple(rows))
