from __future__ import annotations

import json

import pytest
import torch
from safetensors.torch import load_file, save_file

from quorate.core.errors import DataError
from quorate.proofs.response import Proof
from quorate.proofs.verification import verify
from quorate.runs import run
from quorate.runs.proofs import recorder
from quorate.runs.proofs.recipe_procedure import RecipeProcedure
from quorate.runs.recipe.recipe import load
from tests.commands import READY, write_recipe
from tests.proofs.loops import SIGNER


def proven(folder, recipe, size, processes=False, **more):
    """Run a recipe of 20 steps with a proof, and sign it."""
    given = {"nonce": "ab", "every": 6, "disk_limit": None, "compress": False, **more}
    chosen, facts = recorder.enable_proof(recipe, size, None, **given)
    if processes:
        run.processes(chosen, size, folder, None, False, facts)
    else:
        run.simulate(chosen, size, folder, None, more=facts)
    return recorder.finish(folder, SIGNER)


@pytest.mark.integration
def test_a_proof_does_not_change_the_result_of_a_simulated_run(tmp_path):
    recipe = load(write_recipe(tmp_path, ready="local_sgd"))
    claim = proven(tmp_path / "run", recipe, 3)
    again = run.simulate(recorder.enable_proof(recipe, 3, None, "ab", 6, None, False)[0], 3, tmp_path / "plain")
    assert (
        json.loads((tmp_path / "run" / "run.json").read_text())["result"]["parameters_sha256"]
        == again["parameters_sha256"]
    )
    procedure = RecipeProcedure(recipe, 3, None)
    verdict = verify(claim, Proof(tmp_path / "run" / "proof", procedure), range(4), procedure, nonce="ab")
    assert verdict.accepted, verdict
    assert len(verdict.segments) == 4


@pytest.mark.slow
@pytest.mark.processes
def test_real_processes_give_the_same_proof_as_the_simulation(tmp_path):
    recipe = load(write_recipe(tmp_path, ready="local_sgd"))
    simulated = proven(tmp_path / "simulated", recipe, 2)
    real = proven(tmp_path / "real", recipe, 2, processes=True)
    assert real.root == simulated.root
    assert sorted(path.name for path in (tmp_path / "real" / "proof").iterdir()) == [
        "checkpoints",
        "claim.json",
        "leaves",
    ]


@pytest.mark.integration
def test_an_interrupted_run_is_resumed_with_its_proof(tmp_path, monkeypatch):
    recipe = load(write_recipe(tmp_path))
    whole = proven(tmp_path / "whole", recipe, 2)
    chosen, facts = recorder.enable_proof(recipe, 2, None, "ab", 6, None, False)
    commit = recorder.ProofRecorder.commit

    def torn(self, rank, step, *rest):
        if step == 15:
            raise KeyboardInterrupt
        commit(self, rank, step, *rest)

    monkeypatch.setattr(recorder.ProofRecorder, "commit", torn)
    with pytest.raises(KeyboardInterrupt):
        run.simulate(chosen, 2, tmp_path / "torn", more=facts)
    monkeypatch.undo()
    with pytest.raises(DataError, match="has not finished\nhint: quorate resume"):
        recorder.finish(tmp_path / "torn", SIGNER)
    run.resume(tmp_path / "torn")
    assert recorder.finish(tmp_path / "torn", SIGNER).root == whole.root


@pytest.mark.slow
@pytest.mark.parametrize("ready", READY)
def test_only_the_model_of_the_run_is_the_proven_one(ready, tmp_path):
    recipe = load(write_recipe(tmp_path, ready=ready))
    claim, procedure = proven(tmp_path / "run", recipe, 4), RecipeProcedure(recipe, 4, None)
    proof, model = Proof(tmp_path / "run" / "proof", procedure), tmp_path / "run" / "parameters.safetensors"
    assert verify(claim, proof, [0], procedure, nonce="ab", model=model).accepted
    held = load_file(model)
    save_file({name: torch.nextafter(each, each + 1) for name, each in held.items()}, model)
    verdict = verify(claim, proof, [0], procedure, nonce="ab", model=model)
    assert verdict.errors == (f"the model in `{model}` is not the proven one",)
