from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.privacy.leakage.activation_inversion import _Whitening, invert_activations, train_decoder
from tests.tiny import randn


def smooth(n, seed=0):
    """Draw images (n, 1, 12, 12) of few degrees of freedom."""
    return nn.functional.interpolate(randn(n, 1, 3, 3, seed=seed), (12, 12), mode="bilinear")


def layers(images=True):
    torch.manual_seed(0)
    return (
        nn.Sequential(nn.Conv2d(1, 8, 3, stride=2, padding=1), nn.ReLU())
        if images
        else nn.Sequential(nn.Linear(6, 30), nn.ReLU())
    ).requires_grad_(False)


def relative_error(found, true):
    return float((found - true).square().mean() / (true - true.mean(dim=0)).square().mean())


@pytest.mark.integration
@pytest.mark.parametrize("images", [True, False])
def test_a_decoder_recovers_samples_that_it_has_not_seen(images):
    first, draw = layers(images), smooth if images else lambda n, seed=0: randn(n, 6, seed=seed)
    public, private = draw(800), draw(50, seed=1)
    decode = train_decoder(first(public), public, Rand(0), epochs=10, width=16)
    found = decode(first(private))
    assert found.shape == private.shape
    assert relative_error(found, private) < 0.2
    assert relative_error(decode(torch.zeros_like(first(private))), private) > 0.8


@pytest.mark.integration
def test_a_decoder_depends_on_its_seed_alone():
    first, public = layers(), smooth(100)
    torch.manual_seed(5)
    before = torch.get_rng_state()
    one, same, other = (train_decoder(first(public), public, Rand(seed), epochs=1)(first(public)) for seed in (0, 0, 1))
    assert torch.equal(torch.get_rng_state(), before)
    assert torch.equal(one, same)
    assert not torch.equal(one, other)


@pytest.mark.integration
@pytest.mark.parametrize("images", [True, False])
def test_the_layers_themselves_are_inverted_by_descent(images):
    first, draw = layers(images), smooth if images else lambda n, seed=0: randn(n, 6, seed=seed)
    private = draw(5, seed=1)
    found = invert_activations(first, first(private), draw(50))
    assert relative_error(found, private) < 0.1


def test_unequal_numbers_of_activations_and_samples_are_refused():
    with pytest.raises(DataError, match="got 3 activations and 4 samples"):
        train_decoder(randn(3, 2), randn(4, 2), Rand(0))


@pytest.mark.slow
@pytest.mark.parametrize("images", [True, False])
@pytest.mark.parametrize("inflated", [slice(1), slice(None)], ids=["one feature", "all features"])
def test_a_large_unrelated_component_does_not_hide_the_inputs(images, inflated):
    x = smooth(450) if images else randn(450, 6)
    activations = layers(images)(x)
    activations[:, inflated] += 10 * randn(*activations[:, :1].shape, seed=2)
    decode = train_decoder(activations[:400], x[:400], Rand(0), width=16, lr=1e-2)
    assert relative_error(decode(activations[400:]), x[400:]) < 0.2


def test_a_unit_that_no_public_sample_activates_is_ignored():
    x = randn(200, 6)
    silent = nn.functional.pad(x, (0, 1))
    active = nn.functional.pad(x, (0, 1), value=5.0)
    decode = train_decoder(silent, x, Rand(0), epochs=1)
    assert torch.equal(decode(active), decode(silent))
    assert relative_error(decode(active), x) < 0.01


def test_a_decoder_learns_from_fewer_samples_than_features():
    x = randn(100, 3)
    activations = x @ randn(3, 80, seed=1)
    decode = train_decoder(activations[:60], x[:60], Rand(0), epochs=30, width=8)
    assert relative_error(decode(activations[60:]), x[60:]) < 0.2


def test_an_untrained_decoder_is_a_ridge_regression_on_standardised_activations():
    activations = randn(8, 3) @ randn(3, 3, seed=1) + 2
    x = 3 * randn(8, 2, seed=2) - 1
    features = (activations - activations.mean(0)) / activations.std(0, correction=0)
    ridge = 0.1 * 3 * torch.eye(3)  # a tenth for each feature
    weights = torch.linalg.solve(features.T @ features + ridge, features.T @ (x - x.mean(0)))
    for shape in ((8, 3), (8, 1, 3, 1)):
        decode = train_decoder(activations.view(shape), x, Rand(0), epochs=0, width=1)
        torch.testing.assert_close(decode(activations.view(shape)), features @ weights + x.mean(0), atol=1e-4, rtol=0)


def test_images_are_decoded_from_flat_activations():
    x = randn(100, 1, 1, 2)
    decode = train_decoder(x.flatten(1), x, Rand(0), epochs=0, width=1)
    assert relative_error(decode(x.flatten(1)), x) < 1e-4


@pytest.mark.parametrize(("count", "features", "is_whitened"), [(4, 3, True), (3, 3, False), (9, 4, False)])
def test_too_many_features_are_only_standardised(monkeypatch, count, features, is_whitened):
    monkeypatch.setattr("quorate.privacy.leakage.activation_inversion._MAX_FEATURES", 3)
    activations = randn(count, features)
    standardised = (activations - activations.mean(0)) / activations.std(0, correction=0)
    assert torch.allclose(_Whitening(activations, False)(activations), standardised, atol=1e-5) != is_whitened


def test_activations_are_limited_to_each_units_largest_public_deviation():
    whiten = _Whitening(torch.tensor([[1.0, 10.0], [3.0, 30.0]]), False)
    assert whiten(torch.tensor([[9.0, 25.0], [1.5, -99.0]])).tolist() == [[1, 0.5], [-0.5, -1]]


def test_the_network_learns_what_is_not_linear_at_any_level_of_the_inputs():
    activations = randn(40, 1)
    x = 3 * activations.abs() + 50
    decode = train_decoder(activations, x, Rand(0), epochs=40, width=1, lr=0.05)
    assert relative_error(decode(activations), x) < 0.2
