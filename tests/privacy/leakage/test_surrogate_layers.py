from __future__ import annotations

import pytest
import torch
from torch.nn import functional

from quorate.core.prng import Rand
from quorate.privacy.leakage.surrogate_layers import train_surrogate
from tests.tiny import randn


def layers(parameters, x):
    return torch.relu(x @ parameters[:24].view(4, 6) + parameters[24:])


@pytest.mark.integration
def test_it_approaches_the_layers_whose_activations_were_observed():
    start = randn(30, seed=1)
    true, skewed = start + 0.4 * randn(30, seed=2), randn(600, 4).exp()
    public, private = skewed[:300], skewed[300:]
    rest = randn(6, 3, seed=3)
    y = (layers(true, public) @ rest).argmax(1)
    found = train_surrogate(
        layers,
        start,
        (public, y),
        layers(true, private),
        Rand(0),
        loss=lambda activations, y: functional.cross_entropy(activations @ rest, y),
        steps=300,
        lr=3e-3,
    )

    def error(parameters):
        return float((layers(parameters, private) - layers(true, private)).norm())

    assert error(found) < 0.6 * error(start)
    assert torch.equal(start, randn(30, seed=1))
