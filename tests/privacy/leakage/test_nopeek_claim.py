"""NoPeek's claim, with the benchmark's training and attack, on small synthetic images."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn import functional

from benchmarks.privacy.nopeek import Setting, compare, measure, train
from quorate.core.prng import Rand
from quorate.tasks import Data, Task
from tests.tiny import randn


def draw_images(n, seed):
    """Draw images (n, 1, 12, 12): the pattern of one of four classes, on a smooth random background."""
    labels = torch.arange(n) % 4
    backgrounds = functional.interpolate(randn(n, 1, 3, 3, seed=seed), (12, 12), mode="bilinear")
    return Data(backgrounds + 0.15 * randn(4, 1, 12, 12)[labels], labels)


def build_cnn():
    return nn.Sequential(
        nn.Conv2d(1, 8, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.Conv2d(8, 16, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(16 * 3 * 3, 4),
    )


TASK = Task(model=build_cnn, loss=functional.cross_entropy, train=draw_images(2000, 1), test=draw_images(500, 2))


def train_and_attack(noise, weight):
    setting = Setting(cut=5, noise=noise, weight=weight)
    return measure(TASK, train(TASK, setting, 600, Rand(0)), setting, Rand(0))


@pytest.mark.slow
@pytest.mark.parametrize(("noise", "is_halved"), [(1.0, True), (0.0, False)])
def test_nopeek_halves_the_attacks_gain_only_with_noise(noise, is_halved):
    plain = train_and_attack(noise, weight=0.0)
    protected = train_and_attack(noise, weight=0.35)
    share, points = compare(plain, protected)
    assert plain["accuracy"] > 0.95
    assert plain["SSIM"] > plain["mean image"] + 0.2
    assert points <= 2
    assert (share <= 0.5) == is_halved
