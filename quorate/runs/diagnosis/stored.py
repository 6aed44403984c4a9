"""Diagnoses a finished or diverged run from its run folder."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from quorate.core.errors import RunError
from quorate.core.files import quote_path
from quorate.runs import final_model, run_folder
from quorate.runs.diagnosis import ENTRY, Evidence, diagnose, find_obstacle


def diagnose_folder(
    where: Path, data: Path | None, confirm: Callable[[str], bool], log: Callable[[str], None] = lambda text: None
) -> dict[str, Any]:
    """Run the experiments on a finished or diverged run, store the diagnosis and return it; see `diagnose`.

    Args:
        data: The folder of data sets, if it has moved.

    Raises:
        QuorateError: If the run has not ended, its data have changed, or it allows no experiments.
    """
    facts = run_folder.read(where)
    is_finished = facts["status"] == "finished"
    if not is_finished and not (facts["status"] == "failed" and "finite" in str(facts.get("error"))):
        raise RunError(f"`{where}` has neither finished nor diverged", f"quorate resume {quote_path(where)}")
    recipe, size = run_folder.read_run_recipe(where), int(facts["workers"])
    recipe.require_training("a diagnosis")
    data = data or (Path(facts["data"]) if facts["data"] else None)
    torch.set_num_threads(recipe.simulator.threads)
    evidence = Evidence(where, recipe, size, recipe.training(size, data))
    evidence.facts = {**facts, "data": data}
    if (obstacle := find_obstacle(evidence)) is not None or evidence.tested is None:
        raise RunError(f"`{where}` can't be diagnosed: {obstacle}")
    training = evidence.tested.training
    if facts.get(run_folder.SAMPLES) not in (None, run_folder.training_data_facts(training).get(run_folder.SAMPLES)):
        raise RunError(f"the training data have changed since `{where}` was run", "run its recipe again")
    if is_finished:
        parameters = final_model.flat_parameters(where / "parameters.safetensors", training)
        evidence = replace(evidence, parameters=parameters, measures=training.measure(parameters)[0])
        evidence.facts = {**facts, "data": data}
    with run_folder.lock_folder(where):
        if not (found := diagnose(evidence, confirm, log)):
            raise RunError(f"`{where}` can't be diagnosed: its model's {evidence.measure} can't be computed")
        before = facts.get(ENTRY) or {}
        if before.get("measure") == found["measure"]:  # with baselines that only the run has trained
            found["values"] = before.get("values", {}) | found["values"]
        run_folder.update(where, {ENTRY: found})
        run_folder.write_report([where], where / "report.html")
    return found
