from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from torch import nn

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.tasks.partitions.iid import iid
from quorate.tasks.units import Units
from quorate.training.splitting.divided_layers import DividedLayers, ShareOfModel
from quorate.training.splitting.divided_training import DividedTraining
from tests.programs.pipelines import deep, transformer
from tests.tiny import classes


def _divided(task, weights=(1, 1), parts=1):
    training = DividedTraining(task, iid, 1, Rand(0))
    names = list(training.units)
    length = -(-len(names) // parts)
    return DividedLayers(training, [names[at : at + length] for at in range(0, len(names), length)], weights)


def _segments(layers):
    return [(" ".join(segment.units), segment.is_divided) for segment in layers.segments]


def _model(*layers):
    return classes(lambda: nn.Sequential(*layers))


def test_linear_layers_with_elementwise_functions_between_are_divided_in_pairs():
    layers = _divided(deep())
    assert _segments(layers) == [
        ("0.0 0.1 0.2", True),
        ("0.3", False),
        ("0.4 0.5 0.6", True),
        ("0.7", False),
        ("1", True),
        ("", False),
    ]


def test_pairs_end_where_a_part_of_the_pipeline_does():
    assert _segments(_divided(deep(), parts=3))[:3] == [("0.0 0.1 0.2", True), ("0.3", False), ("0.4", True)]


def test_other_layers_are_computed_by_all_alike():
    task = _model(nn.Linear(6, 4), nn.LayerNorm(4), nn.Linear(4, 3), nn.LayerNorm(3))
    assert _segments(_divided(task)) == [("0", True), ("1", False), ("2", True), ("3", False)]


def test_a_layer_that_is_too_small_for_all_workers_is_not_divided():
    task = _model(nn.Linear(6, 2), nn.Tanh(), nn.Linear(2, 3))
    assert _segments(_divided(task, (1, 1, 1))) == [("0 1", False), ("2", True), ("", False)]
    assert _segments(_divided(task, (9, 1, 1))) == [("0 1 2", False)]


def test_workers_have_the_same_entries_of_tied_parameters_or_all():
    layers = _divided(transformer())
    for share in layers.shares:
        assert layers.entries("head.weight", share) == layers.entries("embedding.weight", share) != None  # noqa: E711
    pair = {"a": lambda: nn.Linear(6, 6, bias=False), "b": nn.Tanh, "c": lambda: nn.Linear(6, 6, bias=False)}
    tied = replace(classes(), model=Units(pair, {"c.weight": "a.weight"}))
    assert _segments(_divided(tied)) == [("a b c", False)]


@pytest.mark.parametrize("task", [deep(), transformer()])
def test_a_share_of_a_model_has_the_shapes_and_entries_that_are_declared(task):
    layers = _divided(task, (2, 1))
    names = list(layers.training.units)
    whole = dict(layers.training.build(names).named_parameters())
    for share in layers.shares:
        model = ShareOfModel(layers, share)
        held = dict(model.build(names).named_parameters())
        assert {name.removeprefix("model."): shape for name, shape, _ in model.layout_of(names).places} == {
            name: each.shape for name, each in held.items()
        }
        for name, parameter in held.items():
            expected = whole[name]
            if (entries := layers.entries(name, share)) is not None:
                chosen = [index for start, stop in entries.ranges for index in range(start, stop)]
                expected = expected.index_select(entries.dim, torch.tensor(chosen))
            assert torch.equal(parameter, expected)


def test_the_work_of_all_shares_is_that_of_the_model():
    layers = _divided(deep(), (3, 1))
    for segment in layers.segments:
        cost = sum(layers.training.costs[unit] for unit in segment.units)
        work = [layers.work(segment, share) for share in layers.shares]
        assert sum(work) == pytest.approx(cost * (1 if segment.is_divided else 2))
        assert work[0] > work[1] or not segment.is_divided


def test_an_error_of_a_user_defined_unit_names_the_unit():
    class Wrong(nn.Linear):
        def keep_share(self, share):
            self.hiden  # noqa: B018

    with pytest.raises(RecipeError, match="`keep_share` of the unit `Wrong` failed: AttributeError"):
        _divided(_model(Wrong(6, 3)))
