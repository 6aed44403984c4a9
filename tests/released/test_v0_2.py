"""Files of version 0.2 are opened, resumed and verified today.

`v0_2/make_samples.py` has made them with the code of that version. The keys in them were made for these tests only. All
of its runs but `volunteers` compute without rounding, so that their results are bit-identical on every machine.
"""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import quorate
from quorate.core.errors import RecipeError
from quorate.runs import run, run_folder
from quorate.runs.recipe.recipe import load
from quorate.serving.placement import plan
from tests.commands import call, output_of, result, started

SAMPLES = Path(__file__).parent / "v0_2"
EXPECTED = json.loads((SAMPLES / "expected.json").read_text())
HASHES = EXPECTED["parameters_sha256"]

pytestmark = pytest.mark.usefixtures("samples")


@pytest.mark.integration
def test_a_finished_run_is_reported_compared_exported_and_used(monkeypatch, capsys):
    accuracy = EXPECTED["metrics"]["finished"]["accuracy"]
    assert run.resume(Path("finished"))["parameters_sha256"] == HASHES["finished"]
    assert call(monkeypatch, "report", "finished") == 0
    assert "synchronous_sgd with 2 workers" in Path("finished/report.html").read_text()
    assert call(monkeypatch, "compare", "finished", "proven", "--json") == 0
    assert f"{accuracy:.4f}" in capsys.readouterr().out
    assert call(monkeypatch, "export", "finished", "--out", "model.safetensors") == 0
    exported, held = load_file("model.safetensors"), load_file("finished/parameters.safetensors")
    assert exported.keys() == held.keys()
    assert all(torch.equal(exported[name], held[name]) for name in held)
    capsys.readouterr()
    assert call(monkeypatch, "predict", "finished", "--json") == 0
    assert result(capsys.readouterr().out)["measures"]["accuracy"] == accuracy


@pytest.mark.integration
@pytest.mark.parametrize("line", ["import quorate.codecs", "from quorate.programs import planned"])
def test_a_run_opens_although_its_script_imports_a_deleted_name(line, monkeypatch):
    with Path("own_parts.py").open("a") as file:
        print(line, file=file)
    opened, held = quorate.load("finished"), load_file("finished/parameters.safetensors")
    assert opened.accuracy == EXPECTED["metrics"]["finished"]["accuracy"]
    assert [each["step"] for each in opened.metrics] == list(range(1, 13))
    torch.testing.assert_close(opened.parameters, held, rtol=0, atol=0)
    assert call(monkeypatch, "report", "finished") == 0
    assert "synchronous_sgd with 2 workers" in Path("finished/report.html").read_text()
    assert call(monkeypatch, "compare", "finished", "proven") == 0

    before = Path("simulator/run.json").read_text()
    with pytest.raises(RecipeError, match=r'(?s)own_parts\.py.*see "From 0\.9 to 0\.10" in docs/upgrading\.md'):
        run.resume(Path("simulator"))
    assert Path("simulator/run.json").read_text() == before


@pytest.mark.integration
def test_a_placement_is_read_and_made_again(monkeypatch):
    before = plan.read(Path("finished"))
    assert before.tiers[0].units == ("0", "1", "2", "3")
    assert call(monkeypatch, "place", "finished", "--cluster", "home", "--no-exits") == 0
    assert plan.read(Path("finished")) == before


@pytest.mark.integration
@pytest.mark.parametrize("name", ["simulator", "gossip", "pipeline", "columns", "table", "membership"])
def test_an_interrupted_simulation_is_resumed_to_the_end_of_an_undisturbed_one(name):
    assert run_folder.read(Path(name))["status"] != "finished"
    assert run.resume(Path(name))["parameters_sha256"] == HASHES[name]


@pytest.mark.integration
def test_an_interrupted_run_charges_its_clients_on_the_ledger_of_before():
    before = Path("privacy.jsonl").read_text()
    resumed = run.resume(Path("private"))
    assert resumed["parameters_sha256"] == HASHES["private"]
    assert Path("privacy.jsonl").read_text().startswith(before)
    assert resumed["metrics"]["epsilon"] == pytest.approx(EXPECTED["metrics"]["private"]["epsilon"])


@pytest.mark.processes
@pytest.mark.parametrize("name", ["processes", pytest.param("elastic", marks=pytest.mark.torchft)])
def test_interrupted_processes_are_resumed(name):
    assert run.resume(Path(name))["parameters_sha256"] == HASHES[name]


@pytest.mark.processes
@pytest.mark.parametrize("name", ["federated", "relayed"])
def test_a_federation_of_either_kind_is_resumed_by_a_script(name, script):
    assert run_folder.read(Path(name, "run"))["status"] == "stopped"
    assert asyncio.run(script.federation(Path(name), name)) == HASHES[name]


@pytest.mark.processes
def test_volunteers_come_back_and_keep_their_credits(monkeypatch):
    monkeypatch.delenv("QUORATE_DATA", raising=False)  # it counts more than the folder that the run began with
    address = run_folder.read(Path("volunteers"))["volunteers"]["address"]
    before = json.loads(Path("volunteers/credits.json").read_text())["samples"]
    with started("resume", "volunteers") as server:
        assert any("volunteers join by typing" in line for line in server.stderr)
        assert output_of("volunteer", "join", address, "--home", "volunteer")[0] == 0
        _, err = server.communicate(timeout=100)
    assert server.returncode == 0, err
    credits = json.loads(Path("volunteers/credits.json").read_text())
    assert (credits["round"], credits["samples"]) == (6, 2 * before)
    assert [row["name"] for row in credits["volunteers"]] == ["Zoë"]


@pytest.mark.integration
def test_a_recipe_and_parts_written_for_0_2_give_the_same_bits(script):
    written = script.recipe("simulator")
    assert run.simulate(written, 4, Path("again"))["parameters_sha256"] == HASHES["simulator"]


@pytest.mark.integration
def test_a_proof_is_verified(monkeypatch, capsys):
    words = ("--nonce", "c0ffee", "--tolerance", "tolerance.json", "--all", "--json")
    assert call(monkeypatch, "proof", "verify", "proven/proof", "proof.toml", *words) == 0
    assert result(capsys.readouterr().out)["accepted"] is True


def test_a_flower_project_holds_a_recipe_and_an_app_of_today():
    shutil.copy("own_parts.py", "flower/federation_app")  # with today's imports
    recipe = load(Path("flower/federation_app/recipe.toml"))
    assert recipe.tables["program"]["name"] == "federated"
    assert "from quorate.runs.flower.strategy import" in Path("flower/federation_app/__init__.py").read_text()
