from __future__ import annotations

import pytest
import torch
from torch.nn import functional

from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.privacy.leakage.residual_decoder import train_residual_decoder
from tests.tiny import randn


def draw_pairs(count, seed, size=(8, 8)):
    """Return feature maps (count, 1, 4, 4), and the smooth images that they were pooled from."""
    images = functional.interpolate(randn(count, 1, 2, 2, seed=seed), size, mode="bilinear")
    return functional.adaptive_avg_pool2d(images, 4), images


@pytest.mark.slow
def test_recovers_images_that_it_has_not_seen():
    decode = train_residual_decoder(*draw_pairs(640, seed=0), Rand(0), epochs=5, width=8, lr=1e-2)
    maps, images = draw_pairs(50, seed=1)
    assert functional.mse_loss(decode(maps), images) < 0.2 * images.var()


@pytest.mark.integration
def test_result_has_the_images_shape_and_depends_only_on_the_given_stream():
    maps, images = draw_pairs(33, seed=0, size=(11, 7))
    before = torch.get_rng_state()
    one, same, other = (train_residual_decoder(maps, images, Rand(seed), epochs=1, width=2)(maps) for seed in (0, 0, 1))
    assert one.shape == images.shape
    assert torch.equal(one, same)
    assert not torch.equal(one, other)
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.parametrize("shape", [(4, 16), (3, 1, 4, 4), (4, 1, 2, 2)])
def test_activations_that_are_not_the_images_feature_maps_are_refused(shape):
    with pytest.raises(DataError, match="needs images, each with its feature map"):
        train_residual_decoder(randn(*shape), randn(4, 1, 8, 8), Rand(0))
