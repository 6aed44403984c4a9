import asyncio
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from quorate.core.errors import QuorateError, RunError
from quorate.privacy.homomorphic import bfv, helper_process, seal
from quorate.privacy.homomorphic.helper_process import _connect as find_python
from quorate.runs import engines, run_folder
from quorate.runs.federation import client, encryption_handshake, encryption_library
from quorate.runs.federation.server import run_server
from quorate.runs.recipe.recipe import parse
from quorate.runs.run import simulate
from quorate.runs.workload import workload_for_recipe
from tests.engines.federation_lab import RECIPE, create_identities, lab, run
from tests.privacy.conftest import openfhe  # noqa: F401


def make_recipe(protocol='"homomorphic"'):
    text = RECIPE.replace("rounds = 3", "rounds = 1")
    return parse(f"{text}[privacy]\nsecure_aggregation = {protocol}\n", "recipe", Path())


@pytest.fixture
def without_seal(monkeypatch):
    monkeypatch.setitem(sys.modules, "tenseal.sealapi", None)
    seal.import_seal.cache_clear()
    bfv.load_context.cache_clear()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("protocol", "uses_seal"),
    [
        ('"homomorphic"', True),
        ('{name = "homomorphic", library = "seal"}', True),
        ('{name = "homomorphic", library = "openfhe"}', False),
        ('{name = "homomorphic", python = "python3.10"}', False),
    ],
)
def test_the_recipe_selects_the_library(protocol, uses_seal):
    assert bool(encryption_handshake.describe_library(make_recipe(protocol))) == uses_seal


def test_a_run_of_an_earlier_release_keeps_openfhe(tmp_path):
    for version, uses_seal in {"0.1.0.dev0": False, "0.3.0.dev0": False, "0.4.0": True}.items():
        recipe = run_folder.with_original_loading(make_recipe(), tmp_path, {"quorate": version})
        assert bool(encryption_handshake.describe_library(recipe)) == uses_seal


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ['"homomorphic"', '{name = "homomorphic", python = "no-such-python"}'])
def test_check_run_and_server_name_the_missing_package(tmp_path, monkeypatch, without_seal, protocol):
    monkeypatch.setattr(helper_process, "_connect", lambda *others: find_python("no-such-python", 0))
    recipe = make_recipe(protocol)  # it can be read, as that of a stored run must
    for start in (
        lambda: workload_for_recipe(recipe, 3).details(recipe, None),
        lambda: simulate(recipe, 3, tmp_path / "simulated"),
        lambda: run(lambda: run_server(tmp_path / "served", recipe, None, "127.0.0.1:0")),
    ):
        with pytest.raises(RunError, match=r"^homomorphic encryption needs") as refused:
            start()
        assert "pip" in refused.value.hint


@pytest.mark.integration
def test_a_machine_that_has_only_openfhe_uses_it_and_says_so(tmp_path, openfhe, without_seal, without_reports):  # noqa: F811
    log = []
    simulate(make_recipe(), 3, tmp_path / "run", log=log.append)
    assert sum("uses OpenFHE, because SEAL" in line for line in log) == 1
    assert run_folder.read(tmp_path / "run")["encryption_library"] == "openfhe"
    engines.create_engine("federation").prepare(make_recipe(), 3, None, log.append)
    assert sum("uses OpenFHE, because SEAL" in line for line in log) == 2
    with pytest.raises(RunError, match="needs the package tenseal"):
        encryption_library.require_library(make_recipe('{name = "homomorphic", library = "seal"}'))


@pytest.mark.integration
def test_a_run_that_began_with_seal_does_not_change_to_openfhe(tmp_path, without_seal):
    recipe = run_folder.with_original_loading(
        make_recipe(), tmp_path, {"quorate": "0.4.0", "encryption_library": "seal"}
    )
    with pytest.raises(RunError, match="needs the package tenseal"):
        encryption_library.require_library(recipe)


def test_a_run_that_began_with_openfhe_keeps_it_when_seal_is_installed(tmp_path):
    recipe = run_folder.with_original_loading(
        make_recipe(), tmp_path, {"quorate": "0.4.0", "encryption_library": "openfhe"}
    )
    assert not encryption_handshake.describe_library(recipe)


def train(folder, server_recipe):
    """Return the result of a federation whose clients name no library, and its log."""

    async def main():
        async with lab(folder, server_recipe, create_identities(folder, 3)) as running:
            running.recipe = make_recipe()
            await asyncio.gather(*map(running.join, range(3)))
            return await running.server, running.log

    return run(main)


@pytest.mark.integration
def test_clients_follow_a_server_with_openfhe_and_say_so(tmp_path, openfhe, without_reports):  # noqa: F811
    new, log = train(tmp_path / "new", make_recipe())
    assert not any("OpenFHE" in line for line in log)
    old, log = train(tmp_path / "old", replace(make_recipe(), old_reading=True))
    assert sum("the server encrypts with OpenFHE" in line for line in log) == 3
    assert old["parameters_sha256"] == new["parameters_sha256"]


@pytest.mark.integration
def test_a_server_with_seal_refuses_a_client_without_it(tmp_path, monkeypatch):
    monkeypatch.setattr(client, "add_library", lambda runtime, *others: runtime)

    async def main():
        async with lab(tmp_path, make_recipe(), create_identities(tmp_path, 3)) as running:
            with pytest.raises(QuorateError, match="needs SEAL in this run"):
                await running.join(0)

    run(main)
