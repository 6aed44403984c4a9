"""A killed run continues by the rules of the release that began it, and ends with that release's parameters.

`asynchronous/make_samples.py` has made the runs with the code of each release. Runs before 0.3 have their own rules for
when asynchronous workers wait, for how much workers with more samples count, and for the elastic force of `easgd`.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorate.core import checkpoint
from quorate.core.errors import QuorateWarning
from quorate.runs import run, run_folder
from quorate.runs.recipe.recipe import load

SAMPLES = Path(__file__).parent / "asynchronous"
RELEASES = ("v0_1", "v0_2", "v0_3")
HASHES = {release: json.loads((SAMPLES / release / "expected.json").read_text()) for release in RELEASES}
REAL = {"processes": [pytest.mark.processes], "elastic": [pytest.mark.processes, pytest.mark.torchft]}
SIMULATED = [name for name in HASHES["v0_3"] if name not in REAL]

pytestmark = pytest.mark.usefixtures("samples")


def resume(release: str, name: str) -> str:
    """Resume a sample without writing its report, and return the hash of its parameters."""
    run_folder.update(Path(release, name), {run_folder.WITHOUT_REPORT: "not needed"})
    return run.resume(Path(release, name))["parameters_sha256"]


@pytest.mark.integration
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("name", [*SIMULATED, *(pytest.param(each, marks=REAL[each]) for each in REAL)])
def test_a_killed_run_ends_with_the_parameters_of_its_release(release, name):
    folder = Path(release, name)
    stored = (folder / "recipe.toml").read_text()
    assert run_folder.read(folder)["status"] != "finished"
    assert any((folder / "checkpoints").iterdir())
    assert resume(release, name) == HASHES[release][name]
    assert (folder / "recipe.toml").read_text() == stored


@pytest.mark.integration
@pytest.mark.parametrize("name", SIMULATED)
def test_a_new_run_ends_with_the_parameters_of_0_3(name):
    recipe = run_folder.read_run_recipe(Path("v0_3", name))
    result = run.simulate(recipe, recipe.workers, Path("new"), more={run_folder.WITHOUT_REPORT: "not needed"})
    assert result["parameters_sha256"] == HASHES["v0_3"][name] != HASHES["v0_2"][name]


@pytest.mark.integration
def test_a_run_that_is_killed_again_keeps_its_rules_and_its_checkpoints():
    def interrupt(step, _):
        if step >= 9:
            raise KeyboardInterrupt

    folder = Path("v0_2/asynchronous_easgd")
    with pytest.raises(KeyboardInterrupt):
        run.resume(folder, progress=interrupt)
    assert max(checkpoint.steps(folder / "checkpoints", 1)) == 8
    assert resume("v0_2", folder.name) == HASHES["v0_2"][folder.name]


@pytest.mark.integration
def test_an_old_run_without_checkpoints_has_no_barrier_before_its_end():
    path = Path("v0_1/downpour/recipe.toml")
    path.write_text(path.read_text().replace("checkpoint = 4", "checkpoint = 0"))
    assert run_folder.read_run_recipe(path.parent).plan(4).barrier == 12
    assert load(path).plan(4).barrier == 100  # a new run of the same recipe


@pytest.mark.integration
def test_an_old_vectorised_simulation_says_that_its_bits_may_differ():
    run_folder.update(Path("v0_2/gossip"), {"batching": "vectorised"})
    with pytest.warns(QuorateWarning, match="0.1 or 0.2, whose vectorised simulations round differently"):
        resume("v0_2", "gossip")
