from __future__ import annotations

import pytest

from quorate.analyses.advice.store import CurveStore
from quorate.analyses.advice.trial import Curve, Point
from quorate.core.errors import RunError
from quorate.runs.recipe.recipe import load
from tests.commands import write_recipe

CURVE = Curve((Point(5, {"time": 0.5, "money": None}, {"accuracy": 0.25}),), complete=False)


@pytest.mark.integration
def test_stored_curves_are_reused_until_the_recipe_changes(tmp_path):
    recipe = load(write_recipe(tmp_path))
    store = CurveStore.for_recipe(recipe, recipe.training(8, None), tmp_path)
    assert store.get(recipe) is None
    store.add(recipe, CURVE)
    with (store.folder / "curves.jsonl").open("a") as file:
        file.write('{"key": "cut sho')
    again = CurveStore.for_recipe(recipe, recipe.training(8, None), tmp_path)
    assert again.get(recipe) == CURVE
    other = load(write_recipe(tmp_path, {"seed": 8}))
    assert again.get(other) is None
    assert CurveStore.for_recipe(other, other.training(8, None), tmp_path).folder != store.folder


def test_a_damaged_store_is_refused_with_a_hint(tmp_path):
    (tmp_path / "curves.jsonl").write_text('{"key": "a"}\n')
    with pytest.raises(RunError, match="is damaged") as error:
        CurveStore(tmp_path)
    assert error.value.hint == f"rm -r {tmp_path}"


@pytest.mark.integration
def test_a_curve_after_a_torn_line_is_found_again(tmp_path):
    recipe = load(write_recipe(tmp_path))
    (tmp_path / "curves.jsonl").write_text('{"key": "cut sho')
    CurveStore(tmp_path).add(recipe, CURVE)
    assert CurveStore(tmp_path).get(recipe) == CURVE
