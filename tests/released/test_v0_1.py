"""Files of version 0.1 are opened, resumed and verified today.

`v0_1/make_samples.py` has made them with the code of that version. The keys in them were made for these tests only. All
of its runs but `digits` compute without rounding, so that their results are bit-identical on every machine.
"""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from quorate.analyses import attack_matrix
from quorate.core.errors import RecipeError
from quorate.runs import run, run_folder
from quorate.runs.recipe.recipe import load
from tests.commands import call, result

SAMPLES = Path(__file__).parent / "v0_1"
EXPECTED = json.loads((SAMPLES / "expected.json").read_text())
HASHES = EXPECTED["parameters_sha256"]

pytestmark = pytest.mark.usefixtures("samples")


@pytest.mark.integration
def test_a_finished_run_is_reported_compared_and_exported(monkeypatch, capsys):
    assert run.resume(Path("digits"))["parameters_sha256"] == HASHES["digits"]
    assert call(monkeypatch, "report", "digits") == 0
    assert "synchronous_sgd with 2 workers" in Path("digits/report.html").read_text()
    assert call(monkeypatch, "compare", "digits", "proven", "--json") == 0
    assert f"{EXPECTED['accuracy']['digits']:.4f}" in capsys.readouterr().out
    assert call(monkeypatch, "export", "digits", "--out", "model.safetensors") == 0
    exported, held = load_file("model.safetensors"), load_file("digits/parameters.safetensors")
    assert exported.keys() == held.keys()
    assert all(torch.equal(exported[name], held[name]) for name in held)


@pytest.mark.integration
@pytest.mark.parametrize("name", ["own", "federated"])
def test_an_interrupted_simulation_is_resumed_to_the_end_of_an_undisturbed_one(name):
    assert run_folder.read(Path(name))["status"] != "finished"
    found = run.resume(Path(name))
    assert found["parameters_sha256"] == HASHES[name]
    assert found["accuracy"] == EXPECTED["accuracy"][name]


@pytest.mark.processes
def test_an_interrupted_run_on_processes_is_resumed():
    assert run.resume(Path("processes"))["parameters_sha256"] == HASHES["processes"]


@pytest.mark.integration
def test_a_recipe_and_parts_with_todays_names_give_the_same_bits():
    assert run.simulate(load(Path("own.toml")), 4, Path("again"))["parameters_sha256"] == HASHES["own"]


@pytest.mark.parametrize(
    ("name", "old", "new"), [("own", "hostile", "adversary"), ("federated", "homecoming", "reconnect_grace")]
)
def test_old_keys_are_translated_in_a_run_folder_and_refused_elsewhere(name, old, new):
    written = load(Path(f"{name}.toml"))
    for stored in (run_folder.read_run_recipe(Path(name)), load(Path(name, "recipe.toml"))):
        assert (stored._adversary, stored.simulator) == (written._adversary, written.simulator)
        assert (stored.comparison, stored.federation) == (written.comparison, written.federation)
    copy = shutil.copy(Path(name, "recipe.toml"), "recipe.toml")
    with pytest.raises(
        RecipeError, match=f"(?s)unknown key `({old}|paranoid)`.*renamed: write `({new}|check_aliasing)`"
    ):
        load(Path(copy))


@pytest.mark.integration
def test_the_cells_of_a_table_of_attacks_have_the_same_keys():
    cells, _ = attack_matrix.plan(load(Path("own.toml")), ["sign_flip"], ["median"])
    assert [cell.key for cell in cells] == EXPECTED["cells"]


@pytest.mark.processes
def test_a_federation_of_four_clients_is_resumed_by_a_script(script):
    assert run_folder.read(Path("federation/run"))["status"] == "stopped"
    assert asyncio.run(script.federation(Path("federation"))) == HASHES["federated"]


@pytest.mark.integration
def test_a_federation_invites_and_revokes_clients(monkeypatch, capsys):
    assert call(monkeypatch, "federation", "invite", "identities", "dora", "--out", "dora.json") == 0
    assert call(monkeypatch, "federation", "revoke", "identities", "c1") == 0
    assert "copy this file there" in capsys.readouterr().out
    assert call(monkeypatch, "federation", "show", "c0.json") == 0
    capsys.readouterr()
    assert call(monkeypatch, "federation", "list", "identities") == 0
    shown = capsys.readouterr().out
    assert all(name in shown for name in ("c0", "c1", "c2", "c3", "dora"))


@pytest.mark.integration
def test_a_proof_is_verified(monkeypatch, capsys):
    words = ("--nonce", "c0ffee", "--tolerance", "tolerance.json", "--all", "--json")
    assert call(monkeypatch, "proof", "verify", "proven/proof", "proof.toml", *words) == 0
    assert result(capsys.readouterr().out)["accepted"] is True
    recipe = Path("proof.toml")
    recipe.write_text(recipe.read_text().replace("lr = 0.5", "lr = 0.25"))
    assert call(monkeypatch, "proof", "verify", "proven/proof", "proof.toml", *words) == 1


def test_the_recipe_of_a_flower_project_is_read():
    shutil.copy("own_parts.py", "flower/federation_app")  # with today's imports
    recipe = load(Path("flower/federation_app/recipe.toml"), is_stored=True)
    assert (recipe.comparison.local_only, recipe.federation.reconnect_grace) == (False, 20.0)
