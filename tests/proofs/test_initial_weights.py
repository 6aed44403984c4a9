from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import DataError
from quorate.proofs.initial_weights import KeptWeights, reset_layers


def fill(model, value):
    for each in model.state_dict().values():
        each.fill_(value)
    return model


def test_only_new_nonzero_parameters_and_their_layers_buffers_are_reset():
    model = fill(nn.Sequential(*[nn.BatchNorm1d(2) for _ in range(3)]), 5)
    model.register_buffer("scale", torch.tensor(5.0))
    model[1].weight.data[0] = 0
    model[2].weight.data.zero_()
    kept = KeptWeights(model, {model[1].weight, model[2].weight})
    fill(model, 7)
    kept.initialize()
    changed = {name: each.tolist() for name, each in model.state_dict().items() if (each != 5).any()}
    assert changed == {
        "1.weight": [1, 1],
        "1.running_mean": [0, 0],
        "1.running_var": [1, 1],
        "1.num_batches_tracked": 0,
        "2.weight": [0, 0],
    }


def test_kept_layers_draw_no_random_numbers():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 3))
    with torch.random.fork_rng(devices=[]):
        expected = nn.Linear(2, 3)
    KeptWeights(model, set(model[1].parameters())).initialize()
    assert model[1].weight.equal(expected.weight)


def test_a_module_may_initialize_the_layers_within_it():
    model = nn.Sequential(nn.Linear(1, 1))
    model[0].reset_parameters = lambda: None
    model._reset_parameters = lambda: fill(model, 3)
    KeptWeights(model, {model[0].weight}).initialize()
    assert model[0].weight.item() == 3


def test_the_digest_covers_only_the_parameters_that_are_not_new():
    def digest(new, kept):
        model = fill(nn.BatchNorm1d(1), new)
        model.bias.data.fill_(kept)
        return KeptWeights(model, {model.weight}).digest

    assert digest(1, 5) == digest(0, 5) != digest(1, 6)


def test_only_a_drawn_parameter_needs_a_default_initialisation():
    model = nn.ParameterList([torch.ones(1)])
    reset_layers(model.named_modules(), set())
    with pytest.raises(DataError, match="`ParameterList` has parameters"):
        reset_layers(model.named_modules(), {model[0]})
