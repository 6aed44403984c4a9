from __future__ import annotations

import pytest
import torch

from quorate.loops.federation.masks.own_skew import OwnSkew
from tests.loops.federation.masks.parts import (
    encode,
    make_fragment,
    make_update,
)


def measure(cycles, momentum=0.0, borders=(0, 3), places=(0, 1, 2)):
    """Return the result after each cycle, given its own change by the steps made; the mean moves along axis 0."""
    common = torch.full((borders[-1],), 5.0)
    skew = OwnSkew(common)
    results = []
    for made, own in cycles.items():
        values = torch.zeros_like(common)
        values[list(places)] = torch.tensor(own).float()
        skew.add(encode(make_fragment(*borders), values))
        common[places[0]] -= 2
        if not results:
            common[places[1]] += 7  # the incomplete first cycle must leave no trace
        results.append(skew.end_cycle(make_update(made=made, momentum=momentum)))
    return results


def test_a_window_is_compared_with_the_latest_one_that_is_24_steps_older():
    # Apart from the mean, the windows that end at 10 and 18 have the directions (1, 0) and (0, 1).
    cycles = {2: [9, 9, 9], 10: [1, 2, 0], 18: [3, 0, 4], 26: [0, 1, 1], 34: [2, 3, 4], 42: [1, 5, 12]}
    assert measure(cycles) == pytest.approx([None] * 4 + [3 / 5, 12 / 13])


def test_cycles_add_up_to_a_window_of_eight_steps():
    cycles = {2: [9, 9, 9], 9: [1, 3, 0], 10: [1, 0, 4], 18: [0, 1, 1], 33: [0, 1, 1], 41: [0, 1, 0]}
    assert measure(cycles) == pytest.approx([None] * 5 + [3 / 5])


def test_neighbouring_windows_are_not_compared_and_momentum_is_discounted():
    cycles = {30: [9, 9, 9], 60: [1, 2, 0], 90: [0, 1, 1], 120: [2, 3, 4]}
    remembered = 0.98**60
    assert measure(cycles, 0.98) == pytest.approx([None] * 3 + [(0.6 - remembered) / (1 - remembered)])


def test_a_difference_below_a_fifth_of_the_squared_length_is_no_skew():
    cycles = {30: [9, 9, 9], 60: [0, 1, 0], 90: [0, 1, 0], 120: [10.5, 3, 4], 150: [9.5, 3, 4]}
    assert measure(cycles)[3:] == pytest.approx([0, 0.6])


def test_a_large_model_is_sampled_at_the_same_entries_in_all_buckets():
    # Every third entry counts, so 4102 does not.
    cycles = {30: [9, 9, 9, 9], 60: [1, 2, 0, 50], 90: [0, 1, 1, 50], 120: [2, 3, 4, 50]}
    assert measure(cycles, borders=(0, 4100, 8200), places=(4101, 4098, 8199, 4102))[-1] == pytest.approx(0.6)
