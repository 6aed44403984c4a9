from __future__ import annotations

import math

import pytest
import torch

from quorate.core.errors import DataError
from quorate.privacy.leakage.image_quality import match, psnr_of_pairs, ssim
from tests.privacy.leakage.known import images
from tests.tiny import randn


def test_psnr_is_the_ratio_of_peak_and_mean_squared_error():
    true = torch.zeros(3, 4)
    recovered = torch.tensor([[0.1] * 4, [0.2, 0, 0, 0], [0.0] * 4])
    expected = [20.0, 10 * math.log10(4 / 0.04), 144.0]
    assert psnr_of_pairs(recovered, true).diagonal().tolist() == pytest.approx(expected)
    assert psnr_of_pairs(recovered, true, 255.0)[0, 0] == pytest.approx(20 + 20 * math.log10(255))


def test_psnr_of_pairs_is_that_of_each_pair():
    first, second = images(3), images(4, 1)
    pairs = psnr_of_pairs(first, second)
    slow = [[-10 * math.log10((a - b).square().mean()) for b in second] for a in first]
    assert torch.allclose(pairs, torch.tensor(slow).double())


def test_ssim_equals_its_definition_at_every_window():
    x, y = randn(1, 1, 12, 13).double(), randn(1, 1, 12, 13, seed=1).double()
    window = [[math.exp(-((i - 5) ** 2 + (j - 5) ** 2) / 4.5) for j in range(11)] for i in range(11)]
    weights = torch.tensor(window, dtype=torch.float64)
    weights /= weights.sum()
    found = []
    for i in range(2):
        for j in range(3):
            a, b = x[0, 0, i : i + 11, j : j + 11], y[0, 0, i : i + 11, j : j + 11]
            mean_a, mean_b = (weights * a).sum(), (weights * b).sum()
            var_a, var_b = (weights * (a - mean_a) ** 2).sum(), (weights * (b - mean_b) ** 2).sum()
            both = (weights * (a - mean_a) * (b - mean_b)).sum()
            light = (2 * mean_a * mean_b + 1e-4) / (mean_a**2 + mean_b**2 + 1e-4)
            found.append(float(light * (2 * both + 9e-4) / (var_a + var_b + 9e-4)))
    assert float(ssim(x, y)) == pytest.approx(sum(found) / 6)
    assert float(ssim(x, x)) == pytest.approx(1)


def test_recovered_samples_are_matched_whatever_their_order():
    true = images(5)
    order = torch.tensor([3, 0, 4, 1, 2])
    rows, columns = match(psnr_of_pairs(true[order], true))
    assert torch.equal(order[rows], columns)


def test_shapes_that_do_not_fit_are_refused():
    with pytest.raises(DataError, match="the same shape"):
        ssim(torch.zeros(1, 4), torch.zeros(1, 5))
    with pytest.raises(DataError, match="11 x 11"):
        ssim(images(1), images(1))
