"""Saves the trained model in a client's own folder: the global model, or the client's personal model.

After training, the server sends the final parameters for evaluation. The client then writes a run folder, which
`quorate predict` and `quorate export` accept.
"""

from __future__ import annotations

from pathlib import Path

from quorate.core.trees import Tree
from quorate.engines.trace import Trace
from quorate.federated import Request
from quorate.federated.client import Client
from quorate.runs import run_folder
from quorate.runs.federation.changed_rows import record_changed_rows
from quorate.runs.federation.operators import ENGINE
from quorate.runs.model.signature_file import save_signature
from quorate.runs.recipe.recipe import Recipe


def save_model(
    state: Path,
    recipe: Recipe,
    clients: Client,
    number: int,
    data: Path | None,
    memory: Tree,
    request: Request,
    _has_rules: bool = False,
) -> Path:
    """Write the model that a client uses, and return its folder.

    Args:
        state: the folder of the client's state in this run.
        number: the client's number.
        data: the folder of the client's data.
        memory: the client's persistent state.
        request: the server's evaluation request, with the final parameters.
        _has_rules: whether the client is a site with rules.
    """
    training, folder = clients.training, state / "model"
    parameters = clients.personal(request.tensors["parameters"][0], memory)
    if not (folder / "run.json").exists():
        facts = {"rank": number, "federated": True, **run_folder.base_model_facts(training)}
        run_folder.create(folder, recipe, ENGINE, recipe.workers, data, facts)
    run_folder.save_parameters(folder, parameters, training.layout, training.untrained_state(parameters))
    save_signature(folder, training, recipe.privacy)
    digest = run_folder.sha256(*training.layout.views(parameters).values())
    result = run_folder.build_result(folder, digest, {}, request.round, Trace(1).summary(), 0.0)
    run_folder.update(folder, {"status": "finished", "result": result})
    if _has_rules:
        record_changed_rows(folder, recipe)
    return folder
