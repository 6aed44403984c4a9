"""Tasks that are given as objects have names that recipes can hold."""

from __future__ import annotations

from functools import partial

import pytest
import torch

from quorate.core import registry
from quorate.core.errors import RecipeError
from quorate.exchange.aggregators.trimmed_mean import trimmed_mean
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.top_k import TopK
from quorate.federated.algorithms.fed_prox import FedProx
from quorate.runs.recipe import given
from quorate.tasks.digits import digits


def test_a_task_is_found_by_its_name():
    task = digits()
    assert registry.find("task", given.register_task(task))() is task


def test_a_function_of_a_module_keeps_its_own_name():
    assert given.register_task(digits) == "quorate.tasks.digits:digits"
    assert given.register_task(lambda: digits()).startswith("quorate.runs.recipe.given:")


@pytest.mark.parametrize(
    ("kind", "part", "table"),
    [
        ("algorithm", FedProx(mu=0.1), {"name": "fed_prox", "mu": 0.1}),
        ("algorithm", FedProx, {"name": "fed_prox"}),
        ("aggregator", partial(trimmed_mean, f=2), {"name": "trimmed_mean", "f": 2}),
        ("optimizer", partial(torch.optim.SGD, lr=0.1), {"name": "sgd", "lr": 0.1}),
        ("program", "gossip", {"name": "gossip"}),
        ("codec", ["int8", TopK(0.1)], [{"name": "int8"}, {"name": "top_k", "ratio": 0.1}]),
    ],
)
def test_parts_that_are_objects_have_tables(kind, part, table):
    assert given.component_to_table(kind, part) == table


def test_nested_codec_object_round_trips_through_a_recipe():
    codec = ErrorFeedback(Chain((TopK(0.1), Int8())), warm_up=3)
    assert given.build_recipe("first_run", {"codec": codec}).exchange.codec == codec


def test_locally_defined_component_is_found_only_in_its_process():
    class Own(FedProx):
        pass

    recipe = given.build_recipe("federated/fed_avg", {"algorithm": Own(mu=0.3)})
    assert type(recipe.program.keywords["algorithm"]) is Own
    with pytest.raises(RecipeError, match="this run's algorithm was an object in the memory"):
        given.__getattr__("algorithm_999")


def test_settings_that_no_recipe_can_hold_are_refused():
    with pytest.raises(RecipeError, match=r"\[aggregator\] `f` is an object"):
        given.component_to_table("aggregator", partial(trimmed_mean, f=len))
