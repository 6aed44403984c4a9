from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
import torch

from quorate.loops.group._gradient_gain import GradientGain
from quorate.loops.script._boost import RateFactors
from quorate.programs._local_steps.step_lengths import Effort, Measured, RateControl
from quorate.training._rate_tolerance import Tolerance
from tests.loops.group.ranks import run_workers
from tests.tiny import randn


def measure(gradients, optimizer, has_fixed_length=False):
    """Return boost, stretch and gain after each step, given the gradients (steps, workers, d)."""

    def script(worker):
        held = gradients[0, 0].clone()
        loop = SimpleNamespace(
            optimizer=worker.optimizer,
            training=SimpleNamespace(_tolerance=Tolerance(True, has_fixed_length=has_fixed_length)),
            layout=SimpleNamespace(parameters=SimpleNamespace(numel=len(held))),
            _gradients=SimpleNamespace(sample=lambda stride, end: held[:end:stride].clone()),
        )
        gain = GradientGain(loop, worker.node.replicas)
        factors = []
        for rows in gradients:
            held.copy_(rows[worker.rank])
            gain.sample()
            held.copy_(rows.mean(0))
            gain.measure()
            found = gain.apply(RateFactors(stretch=1.5))
            factors.append((found.boost, found.stretch, found.gain))
        return factors

    first, *others = run_workers(script, gradients.shape[1], optimizer)
    assert all(each == first for each in others)
    return first


def list_lone_steps(gradients, normalises):
    """Return the steps (workers, d) with the mean gradient and each worker's noise, but without its lasting bias."""
    means = gradients.mean(1, keepdim=True).double()
    noises = (gradients - means).diff(dim=0) / 2**0.5
    signs = random.Random(0)
    unbiased = [gradients[0].double()]
    unbiased += [mean + signs.choice((-1, 1)) * noise for mean, noise in zip(means[1:], noises, strict=True)]
    steps = []
    momentum = 0
    for count, gradient in enumerate(unbiased, 1):
        momentum = 0.9 * momentum + 0.1 * gradient
        size = torch.stack(unbiased[:count]).square().mean(0).sqrt()
        steps.append((momentum / size).nan_to_num() if normalises else momentum)
    return steps


@pytest.mark.parametrize(
    ("optimizer", "power", "has_fixed_length", "dtype"),
    [
        (torch.optim.SGD, 0.8, False, torch.float32),
        (torch.optim.Adam, 0.4, False, torch.bfloat16),
        (torch.optim.Adam, 0.4, True, torch.float32),
    ],
)
def test_the_gain_follows_the_agreement_of_the_steps_that_each_worker_would_make(
    monkeypatch, optimizer, power, has_fixed_length, dtype
):
    gradients = (1 + randn(4, 3, 20) + randn(3, 20, seed=1)).to(dtype)
    gradients[:, :, 0] = 0  # an unused entry
    control = RateControl()
    control.efforts = [Effort()] * 3
    control.has_fixed_length = has_fixed_length
    expected = []
    squares = []
    for steps in list_lone_steps(gradients, optimizer is torch.optim.Adam):
        lengths = steps.norm(dim=1, keepdim=True)
        agreement = (steps / lengths).mean(0).square().sum().item()
        squares.append((lengths.mean().item() * control.boost * control.stretch) ** 2)
        control.add_round(0, Measured(agreement, squares[-1]), 1.0)
        expected.append(pytest.approx((control.boost**power, 1.5, control.boost**0.8), rel=1e-5))

    def add_round(self, fragment, measured, rate, plain=RateControl.add_round):
        reported.append(measured.square)
        plain(self, fragment, measured, rate)

    reported = []
    monkeypatch.setattr(RateControl, "add_round", add_round)
    assert measure(gradients, optimizer, has_fixed_length) == expected
    assert reported[::3] == pytest.approx(squares, rel=1e-5)


def test_a_step_with_an_overflow_counts_as_one_without_gradients():
    gradients = 1 + randn(3, 2, 20)
    gradients[1, 1, 4] = torch.inf
    found = measure(gradients, torch.optim.SGD)
    gradients[1] = 0
    assert found == measure(gradients, torch.optim.SGD)


def test_exploding_gradients_end_the_boost_but_do_not_lower_the_scripts_rate():
    gradients = randn(4, 2, 20)
    gradients[3] *= 1000
    *_, before, after = measure(gradients, torch.optim.SGD)
    assert before[0] > 1
    assert after == (1, 1.5, 1)
