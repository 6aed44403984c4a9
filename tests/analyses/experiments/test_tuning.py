"""Settings are chosen for each method, without the test data."""

from __future__ import annotations

import pytest

from quorate.analyses.experiments import tuning
from quorate.analyses.experiments.experiment import Options
from quorate.analyses.experiments.variants import Variant
from quorate.core.errors import RunError
from tests.analyses.experiments.few import small
from tests.analyses.experiments.made import outcome


@pytest.mark.integration
def test_each_method_is_tuned_with_an_equal_budget_on_validation_data(monkeypatch):
    seen = []

    def outcomes_of(variants, options):
        seen.extend((each.recipe, options) for each in variants)
        tables = [each.recipe.tables for each in variants]
        best = [0.1 if table["program"]["name"] == "gossip" else 0.2 for table in tables]
        values = [1 - abs(table["optimizer"]["lr"] - lr) for table, lr in zip(tables, best, strict=True)]
        return [{seed: outcome(value) for seed in range(2)} for value in values]

    monkeypatch.setattr(tuning, "run_variants", outcomes_of)
    gossip = Variant("gossip", small()).with_values({"program.name": "gossip"})
    grid = {"optimizer.lr": [0.05, 0.1, 0.2]}
    found = tuning.tune_methods([gossip, Variant("other", small())], grid, Options(seeds=5, first=7), None, 2)
    assert [each.settings for each in found] == [{"optimizer.lr": 0.1}, {"optimizer.lr": 0.2}]
    assert [len(each.notes) for each in found] == [0, 1]
    assert [each.variant.recipe.tables["optimizer"]["lr"] for each in found] == [0.1, 0.2]
    assert len(seen) == 6
    assert all(recipe.tables["task"]["validation_share"] == tuning.SHARE for recipe, _ in seen)
    assert all(options.seeds == 2 and options.first > 7 + 5 for _, options in seen)
    assert all("validation_share" not in each.variant.recipe.tables["task"] for each in found)


@pytest.mark.integration
def test_a_value_with_a_failed_run_is_not_chosen_and_none_at_all_is_an_error(monkeypatch):
    for values, chosen in (((0.9, None), 0.2), ((None, None), None)):
        outcomes = [{0: outcome(values[0]), 1: outcome(values[1])}, {0: outcome(0.5 if chosen else None)}]
        monkeypatch.setattr(tuning, "run_variants", lambda variants, options, given=outcomes: given)
        methods, grid = [Variant("one", small())], {"optimizer.lr": [0.1, 0.2]}
        if chosen is None:
            with pytest.raises(RunError, match="`one` has no"):
                tuning.tune_methods(methods, grid, Options(), None, 2)
        else:
            assert tuning.tune_methods(methods, grid, Options(), None, 2)[0].settings == {"optimizer.lr": chosen}


@pytest.mark.parametrize(
    ("value", "values", "says"),
    [(0.1, [0.01, 0.1], "largest"), (0.01, [0.01, 0.1, 1], "smallest"), (0.1, [0.01, 0.1, 1], ""), (1, [1], "")],
)
def test_a_value_at_the_edge_of_the_grid_is_named(value, values, says):
    lines = tuning.describe_edge_values({"lr": value, "name": "a"}, {"lr": values, "name": ["a", "b"]})
    assert [says in line for line in lines] == [True] * bool(says)
