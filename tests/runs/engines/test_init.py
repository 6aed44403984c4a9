from __future__ import annotations

import pytest

from quorate.core.errors import RunError
from quorate.runs import engines, run_folder
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load
from tests.commands import RECIPES, call, refusal, write_task

pytestmark = pytest.mark.usefixtures("without_reports")


def test_an_engine_has_the_name_of_its_file():
    assert [engines.create_engine(name).name for name in ("simulator", "processes", "elastic")] == [
        "simulator",
        "processes",
        "elastic",
    ]
    with pytest.raises(RunError, match="there is no engine `proceses`") as error:
        engines.create_engine("proceses")
    assert error.value.hint == "did you mean `processes`?"


@pytest.mark.integration
def test_the_command_line_names_an_engine(tmp_path, monkeypatch, capsys):
    recipe = write_task(tmp_path, 4)
    assert call(monkeypatch, "run", recipe, "--engine", "simulator", "--out", tmp_path / "run") == 0
    assert run_folder.read(tmp_path / "run")["engine"] == "simulator"
    assert "--minimum applies only to elastic runs" in refusal(monkeypatch, capsys, "run", recipe, "--minimum", 2)


def test_a_federation_has_an_engine_of_its_own():
    recipe = load(RECIPES / "federated" / "fed_avg.toml")
    with pytest.raises(runs.RecipeError, match="--elastic is not for federations"):
        runs.begin(recipe, "elastic", recipe.workers)
