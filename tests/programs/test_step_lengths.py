from __future__ import annotations

import pytest
import torch

from quorate.programs._local_steps.step_lengths import RateControl


def add_rounds(control, lengths, rates):
    """Return the factors after rounds of four independent workers, whose changes have these lengths for each factor."""
    factors = []
    for length, rate in zip(lengths, rates, strict=True):
        control.add(0, [torch.tensor([0.25, 1.0]) * (length * control.boost * control.stretch) ** 2], rate)
        factors.append(control.boost)
    return factors


def test_changes_that_grow_with_the_users_rate_are_no_instability():
    lengths = [1] * 100 + list(range(1, 11)) + [10] * 10
    assert min(add_rounds(RateControl(), lengths, lengths)[100:]) == pytest.approx(4**0.7, rel=0.02)
    assert min(add_rounds(RateControl(), lengths, [1] * len(lengths))[100:]) < 4**0.7 / 2 + 0.1


def test_the_mean_of_steps_with_a_fixed_length_is_as_long_as_one_also_after_resuming():
    control = RateControl()
    control.has_fixed_length = True
    add_rounds(control, [1] * 100, [1] * 100)
    resumed = RateControl()
    resumed.load_state(control.state())
    assert resumed.boost == control.boost == pytest.approx(2, rel=0.02)
