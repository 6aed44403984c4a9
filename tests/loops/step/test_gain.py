from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
import torch

from quorate.loops.step.gain import AveragedGain
from tests.loops.group.ranks import run_ranks
from tests.tiny import randn


def measure(gradients, normalises=False, max_gain=None):
    """Return boost and gain after each step, given the gradients (steps, workers, d)."""

    def script(node):
        held = gradients[0, 0].clone()
        view = SimpleNamespace(
            flat_layout=SimpleNamespace(parameters=SimpleNamespace(numel=len(held))),
            sample=lambda stride, end: held[:end:stride].clone(),
        )
        gain = AveragedGain(node.size, normalises, max_gain)
        factors = []
        for rows in gradients:
            held.copy_(rows[node.rank])
            gain.sample(view)
            held.copy_(rows.mean(0))
            gain.measure(view, node.replicas)
            factors.append(gain.decide())
        return factors

    first, *others = run_ranks(script, gradients.shape[1])
    assert all(each == first for each in others)
    return first


def list_agreements(gradients, normalises):
    """Return the squared length of the mean's momentum, over that of a machine with one worker's noise."""
    means = gradients.mean(1, keepdim=True).double()
    noises = (gradients - means).diff(dim=0) / 2**0.5  # which lack a worker's lasting bias
    signs = random.Random(0)
    alone = [gradients[0].double()]
    alone += [mean + signs.choice((-1, 1)) * noise for mean, noise in zip(means[1:], noises, strict=True)]
    of_mean = of_one = 0
    for count, (mean, own) in enumerate(zip(means, alone, strict=True), 1):
        of_mean = 0.9 * of_mean + 0.1 * mean
        of_one = 0.9 * of_one + 0.1 * own
        size = means[:count].square().mean(0).sqrt()
        unit = size + 0.1001 * size.mean() if normalises else 1
        yield min(1, ((of_mean / unit).square().sum() / (of_one / unit).square().sum(1).mean()).item())


@pytest.mark.parametrize(("normalises", "power"), [(False, 0.75), (True, 0.375)])
def test_the_gain_follows_the_agreement_of_the_steps_that_each_worker_would_make(normalises, power):
    gradients = 0.1 + randn(20, 3, 20) + 0.3 * randn(3, 20, seed=1)
    gradients[:, :, 0] = 0  # an unused entry
    correlation = 1
    expected = []
    for done, agreement in enumerate(list_agreements(gradients, normalises), 1):
        correlation = 0.8 * correlation + 0.2 * max(0, (3 * agreement - 1) / 2)
        risk = min(1, 1.5 * (correlation + 0.38 * 1.5**0.5 / (done + 1) ** (1 / 3)))
        gain = (1 / 9 + 8 / 9 * risk**2) ** -0.5
        expected.append(pytest.approx((gain**power, gain**0.75), rel=1e-5))
    assert gain > 1.1
    assert measure(gradients, normalises) == expected


def test_the_gain_of_averaged_gradients_stays_within_the_users_limit():
    gradients = randn(24, 3, 20)
    assert measure(gradients)[-1][1] > 1.2
    assert 1 < measure(gradients, max_gain=1.2)[-1][1] <= 1.2


def test_a_step_with_an_overflow_counts_as_one_without_gradients():
    gradients = 1 + randn(3, 2, 20)
    gradients[1, 1, 4] = torch.inf
    found = measure(gradients)
    gradients[1] = 0
    assert found == measure(gradients)


def test_exploding_gradients_end_the_boost_but_do_not_lower_the_scripts_rate():
    gradients = randn(16, 2, 20)
    gradients[-1] *= 1000
    *_, before, after = measure(gradients)
    assert before[0] > 1
    assert after == (1, 1)
