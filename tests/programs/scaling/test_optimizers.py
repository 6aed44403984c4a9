from __future__ import annotations

import pytest
import torch

from quorate.programs.scaling.optimizers import find_direct_share, find_momentum, shorten_betas, spread_step


def test_one_gradient_makes_at_most_a_seventh_of_a_step_at_once():
    assert [find_direct_share(each) for each in (0, 0.1, 0.5, 1)] == pytest.approx([1, 1, 2 / 7, 1 / 7])


def test_added_momentum_counts_if_any_group_gets_it():
    assert [find_momentum(0.5, [1, 1]), find_momentum(0.5, [1, 0.3]), find_momentum(0.95, [0.3])] == [0.5, 0.9, 0.95]


def test_only_long_memories_are_shortened_and_not_below_twenty_steps():
    assert shorten_betas((0.9, 0.96, 0.999), 3) == (0.9, 0.95, 0.999**3)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_what_is_taken_and_what_waits_add_up_to_all_steps(dtype):
    weights = torch.ones(1, dtype=dtype)
    waiting = torch.zeros(1)
    for step in [2**-7] * 5 + [0] * 60:  # a seventh of it is less than bfloat16 can add to 1
        before = weights.clone()
        weights += step
        spread_step(weights, before, waiting, 1 / 7, factor=2)
    assert weights.item() + 2 * waiting.item() == pytest.approx(1 + 2 * 5 * 2**-7)
    assert 0.1 * 2 * waiting.item() <= torch.finfo(dtype).eps / 2 + 1e-4
