from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import DataError, RunError
from quorate.privacy.two_party.plan import plan_model, require_inputs


def filled(value, bias=0.0):
    layer = nn.Linear(4, 2)
    nn.init.constant_(layer.weight, value)
    nn.init.constant_(layer.bias, bias)
    return layer


def test_input_bit_width_grows_with_input_range_and_weights():
    assert plan_model(filled(1.0), (4,), 16.0).input_bits == 24
    assert plan_model(filled(1.0), (4,), 17.0).input_bits == 28
    assert plan_model(filled(64.0), (4,), 1.0).input_bits == 28


@pytest.mark.parametrize(
    ("model", "shape", "problem"),
    [
        (filled(1024.0), (4,), "4 x 2 weights could overflow"),
        (filled(0.0, 2.0**23), (4,), "4 x 2 weights could overflow"),
        (filled(float("nan")), (4,), "`weight` is too large or not finite"),
        (filled(0.0, 1e30), (4,), "`bias` is too large or not finite"),
        (filled(1.0), (5,), r"can't take values of shape \(5,\)"),
        (filled(1.0), (3, 4), r"of shape \(n, 3, 2\), not \(n, classes\)"),
        (nn.ReLU(), (4,), "no weights"),
        (nn.Sequential(filled(1.0), nn.Tanh()), (4,), "can't compute layer 1, Tanh"),
        (nn.Sequential(nn.Conv2d(1, 1, 5), nn.Flatten()), (1, 4, 4), "can't take values"),
        (nn.Sequential(nn.Conv2d(1, 1, 1), nn.Flatten()), (1, 500, 500), "takes at most 200000"),
    ],
)
def test_a_model_that_cannot_be_computed_is_refused(model, shape, problem):
    with pytest.raises(RunError, match=problem):
        plan_model(model, shape, 1.0)


@pytest.mark.parametrize("value", [128.0, -128.0, 128 - 2**-17, float("nan"), float("inf")])
def test_an_input_out_of_range_is_refused(value):
    with pytest.raises(DataError, match="takes numbers below 128"):
        require_inputs(plan_model(filled(1.0), (4,), 1.0), torch.tensor([[0.0, value, 0.0, 0.0]]))


def test_the_2nn_needs_less_than_ten_megabytes_for_an_image():
    model = nn.Sequential(nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(), nn.Linear(200, 10))
    assert plan_model(model, (784,), 1.0).estimate_bytes() < 10e6
