from __future__ import annotations

from pathlib import Path

import pytest

from quorate.analyses.advice import search
from quorate.analyses.advice.advised_recipe import build_best_tables, choose_output_path
from quorate.analyses.advice.strategies import list_strategies
from quorate.core.errors import RunError
from quorate.runs.recipe.recipe import load
from tests.analyses.advice.few import few
from tests.commands import write_recipe


def test_output_goes_beside_a_user_recipe_or_into_the_working_directory(tmp_path):
    own = write_recipe(tmp_path)
    assert choose_output_path(own, None) == tmp_path / "advised.toml"
    assert choose_output_path(Path("first_run"), None) == Path("advised.toml")
    assert choose_output_path(own, tmp_path / "other") == tmp_path / "other" / "advised.toml"


def test_files_of_the_user_are_not_overwritten(tmp_path):
    own, advised = write_recipe(tmp_path), tmp_path / "advised.toml"
    advised.write_text("# mine\n")
    with pytest.raises(RunError, match="would be overwritten"):
        choose_output_path(own, None)
    advised.write_text("# Written by `quorate advise`\n")
    assert choose_output_path(own, None) == advised
    with pytest.raises(RunError, match="would be overwritten"):
        choose_output_path(advised, None)


TASK = """
import torch
import quorate

def make():
    x = torch.linspace(-1, 1, 64)[:, None]
    model, loss = lambda: torch.nn.Linear(1, 1), torch.nn.functional.mse_loss
    return quorate.Task(model, loss, (x, x), (x, x + 10), validation=(x, x))
"""


@pytest.mark.integration
def test_the_target_is_measured_on_validation_data_and_the_advised_run_on_test_data(monkeypatch, tmp_path):
    (tmp_path / "shifted.py").write_text(TASK)
    path = few(monkeypatch, tmp_path, task={"name": "shifted.py:make"})
    monkeypatch.setattr(search, "list_strategies", lambda recipe, leave_out: list_strategies(recipe)[:1])
    advice = search.advise(load(path), "loss=0.5")  # the test loss is about 100
    assert advice.selected_on == "validation"
    assert build_best_tables(advice)["task"] == {"name": "shifted.py:make"}
