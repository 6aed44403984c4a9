"""Writes the results of the program `evaluation` into its run's folder."""

from __future__ import annotations

from collections.abc import Mapping

from quorate.core._run_facts import is_simulated
from quorate.federated._fixed_model import SPLITS
from quorate.runs import run_folder
from quorate.runs.federation.site_names import name_local_sites
from quorate.runs.federation.study import record_study
from quorate.runs.open_run import OpenRun
from quorate.runs.validation import add_task_warnings
from quorate.statistics.results import Study, write_study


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
    record_study(run.where, study)
    rows = SPLITS[recipe.program.keywords["split"]]
    run_folder.update(run.where, {"scored": rows})
    scope = f"The sites scored the model `{recipe.tables['task']['weights']}` on {rows}. Nothing was trained."
    write_study(run.where, study.model_copy(update={"notes": (scope, *study.notes)}))
