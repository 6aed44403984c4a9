"""The memory of a backward pass, counted from what each layer keeps."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.training.saved_activations import saved_bytes

N, D = 8, 16
ROW = 4 * N * D  # bytes of an activation


@pytest.mark.parametrize(
    ("module", "kept"),
    [
        (nn.Linear(D, D), ROW),  # its input
        (nn.Sequential(nn.Linear(D, D), nn.Tanh()), 2 * ROW),  # and its output, which the tanh keeps
        (nn.Sequential(nn.Linear(D, D), nn.ReLU(), nn.Linear(D, D)), 2 * ROW),  # two layers keep one tensor
        (nn.Identity(), 0),
    ],
)
@pytest.mark.parametrize("device", ["cpu", "meta"])
def test_saved_activations_are_counted_once_and_exclude_parameters(module, kept, device):
    x = torch.zeros(N, D, device=device, requires_grad=True)
    output, found = saved_bytes(module.to(device), x)
    assert output.shape == (N, D)
    assert found == kept
