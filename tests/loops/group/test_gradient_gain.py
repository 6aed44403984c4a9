from __future__ import annotations

import random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from quorate.loops.group._gradient_gain import GradientGain
from quorate.loops.script._boost import RateFactors
from quorate.programs._scaling import rule
from quorate.training._step_response import StepResponse
from tests.loops.group.ranks import run_workers
from tests.tiny import randn


def measure(gradients, optimizer, max_gain=None):
    """Return boost, stretch and gain after each step, given the gradients (steps, workers, d)."""

    def script(worker):
        held = gradients[0, 0].clone()
        loop = SimpleNamespace(
            training=SimpleNamespace(max_gain=max_gain, gather_shards=lambda own: [own]),
            layout=SimpleNamespace(parameters=SimpleNamespace(numel=len(held))),
            _gradients=SimpleNamespace(sample=lambda stride, end: held[:end:stride].clone()),
        )
        gain = GradientGain(loop, worker.node.replicas, StepResponse(normalises=optimizer is torch.optim.Adam))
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
    ("optimizer", "power", "dtype"),
    [
        (torch.optim.SGD, 0.75, torch.float32),
        (torch.optim.Adam, 0.375, torch.bfloat16),
    ],
)
def test_the_gain_follows_the_agreement_of_the_steps_that_each_worker_would_make(monkeypatch, optimizer, power, dtype):
    gradients = (0.3 + randn(8, 3, 20) + 0.3 * randn(3, 20, seed=1)).to(dtype)
    gradients[:, :, 0] = 0  # an unused entry
    correlation = 1
    gain = 1
    expected = []
    squares = []
    for done, steps in enumerate(list_lone_steps(gradients, optimizer is torch.optim.Adam), 1):
        lengths = steps.norm(dim=1, keepdim=True)
        agreement = (steps / lengths).mean(0).square().sum().item()
        squares.append((lengths.mean().item() * (gain + (1 - 0.9 ** (done - 1)) / 1.5)) ** 2)
        correlation = 0.8 * correlation + 0.2 * max(0, (3 * agreement - 1) / 2)
        risk = min(1, correlation + 0.38 * 1.5**0.5 / (done + 1) ** (1 / 3))
        gain = (1 / 9 + 8 / 9 * risk**2) ** -0.5
        expected.append(pytest.approx((gain**power, 1.5, gain**0.75), rel=1e-5))
    assert gain > 1.1

    update = Mock(wraps=rule.update)
    monkeypatch.setattr(rule, "update", update)
    assert measure(gradients, optimizer) == expected
    assert [each.args[3].square for each in update.call_args_list[::3]] == pytest.approx(squares, rel=1e-5)


def test_the_gain_of_averaged_gradients_stays_within_the_users_limit():
    gradients = randn(8, 3, 20)
    assert measure(gradients, torch.optim.SGD)[-1][2] > 1.2
    assert 1 < measure(gradients, torch.optim.SGD, max_gain=1.2)[-1][2] <= 1.2


def test_a_step_with_an_overflow_counts_as_one_without_gradients():
    gradients = 1 + randn(3, 2, 20)
    gradients[1, 1, 4] = torch.inf
    found = measure(gradients, torch.optim.SGD)
    gradients[1] = 0
    assert found == measure(gradients, torch.optim.SGD)


def test_exploding_gradients_end_the_boost_but_do_not_lower_the_scripts_rate():
    gradients = randn(6, 2, 20)
    gradients[5] *= 1000
    *_, before, after = measure(gradients, torch.optim.SGD)
    assert before[0] > 1
    assert after == (1, 1.5, 1)
