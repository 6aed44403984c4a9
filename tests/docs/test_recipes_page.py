"""The tables, programs and examples of `docs/recipes.md` and its details page."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest

from quorate.core import registry
from quorate.loops.settings import IN_LOOPS
from quorate.runs.recipe import recipe

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "recipes.md").read_text()
DETAILS = (ROOT / "docs" / "details" / "run-behaviour.md").read_text()
EXAMPLES = [text for text in re.findall(r"```toml\n(.*?)```", PAGE + DETAILS, re.DOTALL) if "[[node]]" not in text]
BASE = {"program": {"name": "synchronous_sgd", "steps": 1}, "optimizer": {"name": "sgd", "lr": 0.1}}


def test_the_table_of_programs_says_where_each_runs():
    page = (ROOT / "docs" / "recipes.md").read_text()
    rows = re.findall(r"^\| .* \| (`.*) \| (.*recipe) \|$", page, re.MULTILINE)
    places = {name: where for names, where in rows for name in re.findall(r"`(\w+)`", names)}
    assert set(places) <= set(registry.names("program"))
    assert {name for name, where in places.items() if "script" in where} == set(IN_LOOPS)


@pytest.mark.parametrize("text", EXAMPLES)
def test_the_examples_are_valid(text, tmp_path):
    (tmp_path / "train.py").write_text("def make_optimizer(model): ...")
    read = recipe.resolve(BASE | tomllib.loads(text), "page", tmp_path)
    assert read.seed == tomllib.loads(text).get("seed", 0)
