from __future__ import annotations

import pytest
import torch
from torch.nn import functional

from quorate.core.prng import Rand
from quorate.privacy.leakage.gradient_inversion import deep_leakage, inverting_gradients, total_variation
from quorate.privacy.leakage.image_quality import psnr_of_pairs
from quorate.tasks import Data, Task
from tests.privacy.leakage.known import classify, dense, images, seen, smooth

X, Y = images(1, 9), torch.tensor([2])


@pytest.mark.integration
def test_deep_leakage_finds_an_image_up_to_rounding():
    model, observation, prior = seen(classify(smooth), X, Y, torch.float64)
    found = deep_leakage(model, observation, Y, prior, Rand(0), 120)
    assert float(psnr_of_pairs(found.x, X).diagonal()) > 60


@pytest.mark.integration
def test_a_seed_has_one_result():
    model, observation, prior = seen(classify(smooth), X, Y)
    for attack in (deep_leakage, inverting_gradients):
        first, second, other = (attack(model, observation, Y, prior, Rand(seed), 5).x for seed in (0, 0, 1))
        assert torch.equal(first, second)
        assert not torch.equal(first, other)


@pytest.mark.integration
def test_deep_leakage_finds_real_valued_targets_too():
    data = Data(images(40), torch.linspace(-1, 1, 40)[:, None])
    task = Task(lambda: torch.nn.Sequential(*smooth()[:3], torch.nn.Linear(384, 1)), functional.mse_loss, data, data)
    y = torch.tensor([[0.6]])
    model, observation, prior = seen(task, X, y, torch.float64)
    found = deep_leakage(model, observation, torch.zeros(1, 1), prior, Rand(0), 300)
    assert float(found.y) == pytest.approx(0.6, abs=0.01)


@pytest.mark.integration
def test_inverting_gradients_recognises_an_image_despite_relu_and_clipping():
    model, observation, prior = seen(classify(dense), X, Y)
    observation.update.mul_(0.01)
    found = inverting_gradients(model, observation, Y, prior, Rand(0), 200)
    assert float(psnr_of_pairs(found.x, X).diagonal()) > 25


@pytest.mark.integration
def test_simulated_steps_fit_an_update_that_the_average_gradient_does_not():
    x, y = images(2, 9), torch.tensor([2, 0])
    model, observation, prior = seen(classify(smooth), x, y, torch.float64, lr=2.0, batch=1, epochs=2)
    assert observation.steps == 4
    exact = observation.predict_update(model, x.double(), y) - observation.update
    rough = observation.with_average_gradient().predict_update(model, x.double(), y) - observation.update
    assert float(exact.norm()) < 1e-5 * float(observation.update.norm()) < 0.01 * float(rough.norm())
    found = deep_leakage(model, observation, y, prior, Rand(0), 80)
    assert float(psnr_of_pairs(found.x, x).diagonal().min()) > 40


def test_entries_that_sparsification_has_omitted_are_not_compared():
    model, observation, prior = seen(classify(smooth), X, Y)
    assert observation.infer_sent_mask(model, prior.x[:1], prior.y[:1]) is observation
    update = observation.update
    update[update.abs() < update.abs().quantile(0.9)] = 0
    sparse = observation.infer_sent_mask(model, prior.x[:1], prior.y[:1])
    assert torch.allclose(sparse.predict_update(model, X, Y), update, atol=1e-6)


def test_total_variation_is_the_mean_difference_of_neighbours():
    assert float(total_variation(torch.tensor([[[[0.0, 1.0], [0.0, 1.0]]]]))) == 1.0
