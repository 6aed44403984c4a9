from __future__ import annotations

import pytest
import torch

from quorate.privacy.leakage.feature_hijacking import Hijacker, tune_hijacker
from tests.tiny import randn

LR = 0.1
INITIAL, WISH = randn(40), randn(40, seed=3)


def layers(parameters, x):
    return torch.relu(x @ parameters[:32].view(4, 8) + parameters[32:])


def trained(x, derivative):
    """Return what a client learns whose own loss pulls it elsewhere."""
    parameters = INITIAL
    for step in range(120):
        own = parameters.clone().requires_grad_()
        activations = layers(own, x[32 * (step % 10) :][:32])
        loss = 0.5 * (own - WISH).norm() + (activations * derivative(activations.detach(), step)).sum()
        parameters = parameters - LR * torch.autograd.grad(loss, own)[0]
    return parameters


def error(x, parameters, factor):
    return float((layers(parameters, x) / factor - layers(INITIAL, x)).norm())


@pytest.mark.integration
def test_hijacking_succeeds_despite_the_local_loss_of_the_client():
    public, private = randn(320, 4, seed=1) ** 2, randn(320, 4, seed=2) ** 2
    hijacker = Hijacker(layers(INITIAL, public), 0.03, 10.0)
    hijacked = error(private, trained(private, hijacker.derivative), hijacker.factor(120))
    honest = error(private, trained(private, lambda activations, step: torch.zeros_like(activations)), 1)
    assert hijacked < 0.5 * honest


def test_the_rehearsal_with_the_smallest_error_decides_and_bounded_layers_do_not_grow():
    target, tried = randn(20, 3), []

    def rehearsal(hijacker):
        tried.append(hijacker.length)
        return abs(hijacker.length - 0.0178) if hijacker.length < 0.5 else float("nan")

    chosen = tune_hijacker(target, True, rehearsal)
    assert abs(chosen.length - 0.0178) < 0.001
    assert chosen.factor(500) == 1
    assert max(tried) == 1


def test_derivatives_get_shorter_once_the_encoder_has_grown():
    hijacker, activations = Hijacker(randn(50, 3), 0.1, 10.0), randn(8, 3, seed=1)
    norms = [float(hijacker.derivative(activations, step).norm() / activations.norm()) for step in (0, 20, 200)]
    torch.testing.assert_close(torch.tensor(norms), torch.tensor([0.1, 0.1, 0.01]))
