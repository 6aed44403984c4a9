from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import RunError
from quorate.privacy.private_prediction import layers
from quorate.privacy.private_prediction.description import describe_layers, from_description

MODEL = nn.Sequential(
    nn.Conv2d(1, 4, (3, 2), padding=1), nn.MaxPool2d(2), nn.ReLU(), nn.AvgPool2d(2), nn.Flatten(), nn.Linear(8, 3)
)


def test_a_description_holds_all_but_the_weights():
    owners = layers.extract_layers(MODEL, owner=True)
    assert from_description(describe_layers(owners)) == layers.extract_layers(MODEL, owner=False) != owners


@pytest.mark.parametrize(
    ("row", "problem"),
    [
        ([5] + [0] * 8, "kind 5"),
        ([-1] + [0] * 8, "kind -1"),
        ([0, 1 << 20, 1 << 20] + [0] * 6, "1048576 x 1048576 weights"),
        ([0, -3, -3] + [0] * 6, "-3 x -3 weights"),
        ([2, 0, 0] + [0] * 6, "a pool without a window"),
        ([2, 0, 0, 2, 2, 0, 1, 0, 0], r"window \(2, 2, 0, 1, 0, 0\)"),
        ([0, 4, 4, 2, 2, 1, 1, 1 << 40, 0], "window"),
    ],
)
def test_invalid_layer_description_is_refused_before_allocation(row, problem):
    with pytest.raises(RunError, match=f"invalid layer: {problem}"):
        from_description(torch.tensor([row]))
