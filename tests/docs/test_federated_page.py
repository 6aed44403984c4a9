"""The script in `docs/federated.md`, and the table of algorithms in `docs/details/federation-rounds.md`."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.core import registry
from quorate.core.trees import branch, leaves
from quorate.federated.local import LocalSettings
from quorate.runs.recipe import recipe
from quorate.tasks.script import script
from quorate.training.optimizer import Optimizer
from tests.docs.pages import File, session
from tests.federated.algorithms.laws import NAMES
from tests.federated.algorithms.world import Federation
from tests.tiny import training

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "federated.md").read_text()
DETAILS = (DOCS / "details" / "federation-rounds.md").read_text()
SECTION = DETAILS.split("\n## Which algorithm?\n")[1].split("\n## ")[0]
ROWS = {
    cells[0].strip("`"): cells
    for cells in (
        [cell.strip() for cell in row.split("|")[1:-1]] for row in SECTION.splitlines() if row.startswith("| `")
    )
}
SHARED = 35 / 53  # of the parameters of `tests.tiny.mlp`
STATE = {"none": 0, "control variate (d,)": 53, "gradient (d,)": 53, "model (d,)": 53, "last layers": 18}


@pytest.mark.integration
def test_the_script_of_a_hospital_reads_its_folder(tmp_path):
    shown = next(each for each in session(PAGE) if isinstance(each, File) and each.name == "hospital.py")
    (tmp_path / shown.name).write_text(shown.text)
    (tmp_path / "patients.csv").write_text("0.5,1.5,1\n2.5,3.5,0\n")
    task = script(file=shown.name, recipe_folder=tmp_path, data=tmp_path, model="numpy")
    assert task.train.x.tolist() == [[0.5, 1.5], [2.5, 3.5]]
    assert task.test.y.tolist() == [1, 0]


def test_every_algorithm_has_its_row():
    assert sorted(ROWS) == NAMES


@pytest.mark.parametrize("name", ROWS)
def test_client_state_bytes_and_weights_are_those_of_the_table(name):
    _, state, travels, weights, *_ = ROWS[name]
    made = Federation(registry.find("algorithm", name)(), training(size=3, unequal=True), batch="full")
    d = made.parameters.numel()
    down, up = (float(cell.split()[0]) * (SHARED if "s" in cell else 1) for cell in travels.split(","))
    assert made.asked([0])[0].request.bytes == round(down * d)
    assert [answer.bytes for answer in made.round()] == [round(up * d)] * 3
    held = sum(each.numel() for _, each in leaves(branch(made.memories[0], "algorithm")))
    assert held == STATE[state]
    two = [{"samples": 3.0, "steps": 1.0, "loss": 0.0}, {"samples": 1.0, "steps": 1.0, "loss": 0.0}]
    a, b = made.algorithm.weights(two)
    if weights != "-":
        assert (a == b) == weights.startswith("equal")


@pytest.mark.parametrize("name", ROWS)
@pytest.mark.parametrize("optimizer", [Optimizer("sgd", {"lr": 0.1, "momentum": 0.9}), Optimizer("adam")])
def test_the_optimizers_that_the_page_names_are_refused(name, optimizer):
    refused = name in ("fed_sgd", "scaffold") or (name == "fed_nova" and optimizer.name == "adam")
    algorithm = registry.find("algorithm", name)()
    if refused:
        with pytest.raises(recipe.RecipeError):
            algorithm.check(LocalSettings(optimizer), None)
    else:
        algorithm.check(LocalSettings(optimizer), None)
