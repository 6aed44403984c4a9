"""Writes the results of the program `evaluation` into its run's folder."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any

from quorate.core.run_facts import is_simulated
from quorate.federated.fixed_model import SPLITS
from quorate.runs import run_folder
from quorate.runs.federation.study import record_study
from quorate.runs.open_run import OpenRun
from quorate.runs.recipe.fitted_regression import read_regression
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.validation import add_task_warnings
from quorate.runs.validation.site_names import name_local_sites
from quorate.statistics.results import Performance, Study, write_study


def record_evaluation(run: OpenRun, study: Study, names: Mapping[int, str]) -> None:
    """Write `study.json` and the entry `evaluation` of `run.json`, which say what was scored on which rows.

    Args:
        names: The names of real sites by their numbers.
    """
    recipe = run.recipe
    if is_simulated(run.facts) or run.facts.get("here"):
        names = name_local_sites(recipe, run.training.task)
    sites = {site: names.get(site, name) for site, name in study.sites.items()}
    study = add_task_warnings(study.model_copy(update={"sites": sites}), recipe)
    (validation,) = study.validations
    warnings = (*_compare_with_fit(recipe, validation.pooled), *validation.warnings)
    study = study.model_copy(update={"validations": (validation.model_copy(update={"warnings": warnings}),)})
    record_study(run.where, study)
    rows = SPLITS[recipe.program.keywords["split"]]
    if recipe.tables["task"].get("regression"):
        rows = f"the complete cases among {rows}"
    run_folder.update(run.where, {"scored": rows})
    scope = f"The sites scored the model `{recipe.tables['task']['weights']}` on {rows}. Nothing was trained."
    if recipe.tables["task"].get("formula"):
        scope += f" The model's formula is `{recipe.tables['task']['formula']}`."
    write_study(run.where, study.model_copy(update={"notes": (scope, *study.notes)}))


def _compare_with_fit(recipe: Recipe, pooled: Performance) -> Iterator[str]:
    """Yield warnings if a regression is scored on its own rows, or on people whom its criteria have excluded."""
    task = recipe.tables["task"]
    stored = read_regression(recipe.folder / task["weights"])
    if stored is None:
        return
    tables, fit = stored
    if _repeats_fit(pooled, fit):
        yield (
            "The number of rows and the metrics are those of the regression's own fit. So these are the rows to which"
            " it was fitted: the metrics are optimistic, and no external validation."
        )
    if not task.get("rows"):
        # A plan adds the criterion "not missing" for each of its columns.
        criteria = [each for each in tables["task"].get("rows", {}).values() if each != {"missing": False}]
        selections = {"rows": criteria, "subgroup": tables["task"].get("subgroup")}
        for key in filter(selections.get, selections):
            yield (
                f"The regression was fitted with `{key}`, but all rows are scored. To select the same kind of people,"
                " write `rows` in [task]."
            )


def _repeats_fit(pooled: Performance, fit: Mapping[str, Any]) -> bool:
    """Return whether an evaluation has the rows and the apparent performance of a regression."""
    apparent = fit.get("validations", {}).get("apparent", {})
    names = {"brier", "rmse", "concordance"} & apparent.keys() & pooled.measures.keys()
    is_equal = any(math.isclose(pooled.measures[name].value, apparent[name]["value"], rel_tol=1e-5) for name in names)
    return is_equal and pooled.rows == fit["rows"]
