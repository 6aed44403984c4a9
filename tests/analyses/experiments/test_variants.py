"""Which recipes the values of settings give."""

from __future__ import annotations

from functools import partial

import pytest

from quorate.analyses.experiments.variants import Variant, parse, variants
from quorate.core.errors import RecipeError
from quorate.exchange.aggregators.trimmed_mean import trimmed_mean
from quorate.exchange.codecs.top_k import TopK
from quorate.federated.algorithms.fed_prox import FedProx
from quorate.runs.recipe.given import build_recipe_source


def of(ready, **tables):
    return Variant(ready, build_recipe_source(ready, tables))


def test_values_are_written_as_in_a_recipe_and_texts_without_quotation_marks():
    found = parse(["optimizer.lr=0.01,1e-1", "program.name=gossip,'local_sgd'", "a=[1, 2],true,5"])
    assert found == {"optimizer.lr": [0.01, 0.1], "program.name": ["gossip", "local_sgd"], "a": [[1, 2], True, 5]}


@pytest.mark.parametrize("words", [["optimizer.lr"], ["optimizer.lr="], ["=3"], ["a=1,,2"], ["a=1", "a=2"]])
def test_a_word_without_values_is_refused_with_one_that_has_some(words):
    with pytest.raises(RecipeError) as error:
        parse(words)
    assert "=" in error.value.hint


def test_each_combination_is_a_variant_named_by_what_differs():
    found = variants(of("first_run"), parse(["optimizer.lr=0.1,0.2", "program.batch=8,16", "program.steps=5"]))
    assert [each.name for each in found] == [f"lr={lr}, batch={batch}" for lr in (0.1, 0.2) for batch in (8, 16)]
    assert [each.recipe.tables["optimizer"]["lr"] for each in found] == [0.1, 0.1, 0.2, 0.2]
    assert {each.recipe.steps for each in found} == {5}


@pytest.mark.integration
def test_swapped_component_keeps_shared_settings_and_reports_dropped_ones():
    other, same = variants(of("local_sgd"), {"program.name": ["gossip", "local_sgd"]})
    assert other.recipe.steps == same.recipe.steps == of("local_sgd").recipe.steps
    assert (other.left_out, same.left_out) == (("[period]",), ())
    (adam,) = variants(of("first_run"), {"optimizer.name": ["adam"]})
    assert adam.left_out == ("optimizer.momentum",)


@pytest.mark.integration
def test_parts_can_be_objects():
    found = variants(of("federated/fed_avg"), {"algorithm": ["fed_avg", FedProx(mu=0.5)]})
    assert [each.recipe.tables["algorithm"]["name"] for each in found] == ["fed_avg", "fed_prox"]
    assert found[1].recipe.tables["algorithm"]["mu"] == 0.5
    (robust,) = variants(of("first_run"), {"aggregator": [partial(trimmed_mean, f=2)]})
    assert robust.recipe.tables["aggregator"] == {"name": "trimmed_mean", "f": 2}
    (sparse,) = variants(of("first_run"), {"codec": [TopK(0.1)]})
    assert sparse.recipe.tables["codec"] == [{"name": "top_k", "ratio": 0.1}]


def test_list_entries_are_addressed_by_index():
    (found,) = variants(of("compressed/top_k"), {"codec.1.ratio": [0.5]})
    assert found.recipe.tables["codec"][1]["ratio"] == 0.5


@pytest.mark.parametrize(
    ("key", "says"),
    [
        ("seed", "`seed` can't be swept"),
        ("optimizer.learning", "unknown setting `learning` of `sgd`"),
        ("nothing.lr", "unknown key `nothing`"),
        ("codec.3.ratio", "the recipe has 0 \\[\\[codec\\]\\]"),
        ("workers.count", "`workers` is 8"),
    ],
)
def test_unknown_setting_is_refused_before_any_run(key, says):
    with pytest.raises(RecipeError, match=says):
        variants(of("first_run"), {key: [1]})


def test_duplicate_values_give_separately_numbered_variants():
    found = variants(of("first_run"), {"optimizer.lr": [0.1, 0.2, 0.1]})
    assert [each.name for each in found] == ["lr=0.1 (1)", "lr=0.2", "lr=0.1 (3)"]


def test_epochs_replace_steps():
    (found,) = variants(of("first_run"), {"program.epochs": [2]})
    assert found.recipe.epochs == 2
