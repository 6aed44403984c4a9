from __future__ import annotations

import torch
from torch import nn

from quorate.privacy.private_prediction import layers
from quorate.privacy.private_prediction.rounding import compute_rounded_outputs
from tests.tiny import randn


def test_the_outputs_are_those_of_pytorch_in_fixed_point_numbers():
    with torch.random.fork_rng():
        torch.manual_seed(0)
        pools = nn.MaxPool2d(2), nn.AvgPool2d(2, 1)
        model = nn.Sequential(nn.Conv2d(2, 3, 3, padding=1), nn.ReLU(), *pools, nn.Flatten(), nn.Linear(12, 4, False))
    x = randn(5, 2, 6, 6)
    found = compute_rounded_outputs(layers.extract_layers(model, owner=True), x)
    torch.testing.assert_close(found.float(), model(x), atol=2e-4, rtol=0)
    assert torch.equal(found * 2**16, (found * 2**16).round())
