from __future__ import annotations

import numpy as np
import pytest
import torch
from scipy.stats import chisquare
from torch import nn

from quorate.core.errors import DataError
from quorate.privacy.private_prediction import layers
from quorate.privacy.two_party.plan import plan_layers, plan_model
from quorate.privacy.two_party.protocol import predict_as_client, predict_as_owner, require_classes
from tests.privacy.two_party.parties import Parties

RELU = nn.ReLU()
MODELS = {
    "linear": (lambda: [nn.Linear(5, 7)], (5,)),
    "one ReLU, used twice": (lambda: [nn.Linear(5, 6), RELU, nn.Linear(6, 6), RELU, nn.Linear(6, 4)], (5,)),
    "no ReLU between, one at the end": (lambda: [nn.Linear(5, 4), nn.Linear(4, 3, bias=False), nn.ReLU()], (5,)),
    "rows of an input": (lambda: [nn.ReLU(), nn.Linear(3, 2), nn.Flatten(), nn.Linear(4, 3)], (2, 3)),
    "convolutions and a maximum": (
        lambda: [
            *(nn.Conv2d(2, 2, (2, 3), padding=(0, 1)), nn.ReLU(), nn.MaxPool2d((3, 2), 1)),
            *(nn.Conv2d(2, 3, 2, stride=2, padding=1), nn.Flatten()),
        ],
        (2, 4, 3),
    ),
    "pools first": (lambda: [nn.MaxPool2d(2), nn.AvgPool2d((1, 3)), nn.Flatten(), nn.Linear(4, 3)], (2, 4, 6)),
    "a mean last": (lambda: [nn.Conv2d(1, 3, 1), nn.ReLU(), nn.AvgPool2d(3), nn.Flatten()], (1, 3, 3)),
}


def predict(model, x, largest_input=1.0, both=None):
    """Return the client's results; the client's plan has no weights."""
    both, owners = both or Parties(), plan_model(model, tuple(x.shape[1:]), largest_input)
    public = plan_layers(layers.extract_layers(model, owner=False), owners.shape, owners.input_bits)
    return both.run(predict_as_client(both.receiver, public, x), predict_as_owner(both.sender, owners, len(x)))[0]


def linear(*rows):
    layer = nn.Linear(len(rows[0]), len(rows), bias=False)
    layer.weight.data = torch.tensor(rows)
    return layer


@pytest.mark.slow
@pytest.mark.parametrize("largest_input", [1.0, 100.0])
@pytest.mark.parametrize("name", MODELS)
def test_the_classes_are_those_of_pytorch(name, largest_input):
    build, shape = MODELS[name]
    torch.manual_seed(1)
    model, x = (
        nn.Sequential(*build()),
        largest_input * (torch.randn(24, *shape) + 2 * torch.randn(24, shape[0], *[1] * (len(shape) - 1))),
    )
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.5 if parameter.dim() > 1 else 0.1)
    if name == "a mean last":
        model[0].weight.data = torch.tensor([1.0, -1.0, 0.9]).view(3, 1, 1, 1)
    x = x.clamp(-200, 200)
    expected = model(x).argmax(1)
    assert len(expected.unique()) > 1
    assert predict(model, x, largest_input).tolist() == expected.tolist()


def test_the_result_is_exact_in_the_last_bit_and_the_first_class_wins_a_tie():
    model, unit = nn.Sequential(linear([1.0, 0.0], [0.0, 1.0]), linear([1.0, 0.0], [0.0, 1.0])), 2.0**-16
    x = torch.tensor([[at, at + step * unit] for at in (-127.0, 0.0, 127.0) for step in (-1, 0, 1)])
    assert predict(model, x).tolist() == [0, 0, 1] * 3


def test_a_value_out_of_range_yields_no_class_for_that_input_only():
    model = nn.Sequential(linear([32.0], [1.0]), linear([0.0, 1.0], [1.0, 0.0]), linear([1.0, 0.0], [0.0, 1.0]))
    x = torch.tensor([[64 - 2.0**-16], [64.0], [-64.0], [-64 - 2.0**-16], [127.0], [1.0]])
    found = predict(model, x)
    assert found.tolist() == [1, -1, 0, -1, -1, 1]
    with pytest.raises(DataError, match=r"for 3 of 6 inputs, first for input 1, .* not below 2048"):
        require_classes(found)


def test_the_largest_accepted_weights_and_inputs_do_not_wrap_around():
    model, x = linear([2040.0, 2040.0], [-2040.0, -2040.0]), torch.tensor([[2047.9, 2047.9], [-2047.9, -2047.9]])
    assert predict(model, x).tolist() == [0, 1]


@pytest.mark.integration
@pytest.mark.parametrize("value", [0.0, 0.75])
def test_each_party_sees_uniform_bytes_even_if_all_inputs_and_weights_are_equal(value):
    model, both = nn.Sequential(nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 3)), Parties()
    for parameter in model.parameters():
        nn.init.constant_(parameter, value)
    predict(model, torch.full((8, 8), value), both=both)
    both.seen_by_client[3] = both.seen_by_client[3][: -3 * 8]  # the bits that decode the class
    for message in both.seen_by_client[:4] + both.seen_by_owner[:4]:
        assert chisquare(np.bincount(message, minlength=256)).pvalue > 1e-4
        words = message[: len(message) // 8 * 8].view(np.uint64)
        assert len(np.unique(words)) == len(words)  # no mask is used twice
