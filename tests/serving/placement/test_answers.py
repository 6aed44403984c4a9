"""Thresholds of early exits follow from answers to samples with known targets."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.serving.placement.answers import Answers, accuracy_loss_bound, least_threshold


def random_answers(seed, samples=200):
    draw = torch.Generator().manual_seed(seed)
    sure = {name: torch.rand(samples, generator=draw) for name in "ab"}
    right_at = {name: (torch.rand(samples, generator=draw) < each).double() for name, each in sure.items()}
    return Answers((torch.rand(samples, generator=draw) < 0.95).double(), sure, right_at)


def test_sample_leaves_at_the_first_confident_exit():
    sure = {"a": torch.tensor([0.9, 0.1, 0.1]), "b": torch.tensor([0.9, 0.8, 0.3])}
    right_at = {"a": torch.tensor([0.0, 1, 1]).double(), "b": torch.tensor([1.0, 1, 1]).double()}
    right, shares = Answers(torch.zeros(3).double(), sure, right_at).apply_exits("ab", 0.7)
    assert right.tolist() == [0, 1, 0]
    assert shares == [1 / 3, 1 / 3]


@pytest.mark.integration
@given(st.integers(0, 1000), st.floats(0, 0.3))
def test_the_threshold_keeps_the_loss_of_accuracy_below_the_limit(seed, most):
    answers = random_answers(seed)
    found = least_threshold(answers, "ab", answers.right, most)
    if found is not None:
        right, _ = answers.apply_exits("ab", found)
        assert float((answers.right - right).mean()) <= accuracy_loss_bound(answers.right, right) <= most
