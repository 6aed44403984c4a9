from __future__ import annotations

import pytest
import torch
from torch.nn import functional

from quorate.privacy.leakage.prior import Prior
from quorate.privacy.leakage.split_learning import CutView, run_inversion_attacks, run_label_attacks, score_hijacking
from tests.privacy.leakage.known import images
from tests.tiny import randn

PRIOR = Prior.from_samples(images(50), torch.arange(50) % 4)


def outputs(y):
    return randn(len(y), 3), functional.one_hot(y, 3)


@pytest.mark.integration
def test_each_sample_is_compared_with_the_mean_or_median_image():
    true = images(6, 1)
    found = run_inversion_attacks(CutView(2 * true), lambda x: 2 * x, lambda z: z / 2, true, PRIOR, "first batch", 80)
    decoded, searched = found[:6], found[6:]
    assert {(each.party, each.target, each.attack) for each in decoded} == {
        ("server", "an image of the first batch", "decoder")
    }
    assert all(each.value == 144 > 40 > each.chance for each in decoded)
    assert len(searched) == 6
    assert min(each.value for each in searched) > 20
    blurred = PRIOR.mean.expand_as(true).float()
    for each in score_hijacking(lambda z: z, CutView(10 * blurred), true, PRIOR, 10.0):
        assert each.party == "malicious server"
        assert each.value <= each.chance + 1e-3


def test_labels_are_sent_or_inferred():
    y = torch.arange(60) % 3
    (sent,) = run_label_attacks(CutView(randn(60, 4), labels=y), y, "first batch", 3)
    assert (sent.attack, sent.value, sent.chance) == ("none: they are sent", 100, pytest.approx(100 / 3))
    given, one_hot = outputs(y)

    def derivative_of(given, labels):
        return given.softmax(1) - functional.one_hot(labels, 3)

    view = CutView(randn(60, 4, seed=1), outputs=given, derivatives=given.softmax(1) - one_hot)
    found = {each.attack: each.value for each in run_label_attacks(view, y, "first batch", 3, derivative_of)}
    assert found["derivative of each label"] == 100
    assert found["clusters of derivatives"] > 80
    assert found["clusters of activations"] < 60


def test_guessing_is_scored_on_the_labels_that_are_attacked():
    y = torch.tensor([0] * 9 + [1])
    (sent,) = run_label_attacks(CutView(randn(10, 4), labels=y), y, "first batch", 2, public=torch.tensor([1, 1, 0]))
    assert sent.chance == 10


def test_two_labels_are_told_apart_by_norm_and_direction():
    y = (torch.arange(80) % 8 == 0).long()
    given = torch.tensor([1.5, 0.0]) + 0.2 * randn(80, 2)
    view = CutView(given, outputs=given, derivatives=given.softmax(1) - functional.one_hot(y, 2))
    areas = {each.attack: each.value for each in run_label_attacks(view, y, "last batches", 2) if each.measure == "AUC"}
    assert areas == {"norm of derivatives": 1, "direction of derivatives": 1}


def test_regression_targets_are_not_inferred_from_derivatives():
    y = randn(5)
    (sent,) = run_label_attacks(CutView(randn(5, 2), labels=y), y, "first batch", 0)
    assert (sent.value, sent.chance) == (100, 20)
    assert (
        run_label_attacks(CutView(randn(5, 2), outputs=randn(5, 1), derivatives=randn(5, 1)), y, "first batch", 0) == []
    )
