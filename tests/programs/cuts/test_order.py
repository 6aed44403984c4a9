"""The order of machines against all possible orders."""

from __future__ import annotations

from itertools import permutations
from math import inf

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.programs.cuts import Machine, Pipeline, UnitCosts
from quorate.programs.cuts.balanced import part_times
from quorate.programs.cuts.common.division import minimise_slowest_part
from quorate.programs.cuts.common.order import best_order
from tests.programs.cuts.random_costs import machines, units


def slowest(costs, its, order):
    """Return the time of the slowest stage, in seconds times the units' work, with the best cut for an order."""
    placed = tuple(its[number]._replace(held=at.held) for number, at in zip(order, its, strict=True))
    computing, sending = part_times(costs, range(len(its)), Pipeline(placed, 1))
    times = torch.maximum(computing, sending) * min(each.seconds for each in its)
    ends = minimise_slowest_part(times)
    return inf if ends is None else max(times[k, a, b] for k, (a, b) in enumerate(zip([0, *ends], ends, strict=False)))


@pytest.mark.integration
@given(units, st.lists(machines, min_size=1, max_size=4))
@settings(max_examples=40)
def test_no_other_order_has_a_faster_slowest_stage(costs, its):
    if len(costs) < len(its):
        return
    orders = [(0, *rest) for rest in permutations(range(1, len(its)))]
    best = min(slowest(costs, its, order) for order in orders)
    found = best_order(costs, Pipeline(tuple(its), 1))
    if best == inf:
        assert found is None
    else:
        assert sorted(found) == list(range(len(its)))
        assert abs(slowest(costs, its, found) - best) <= 1e-9 * best


def test_equal_machines_keep_their_order():
    assert best_order([UnitCosts("layer", 1.0, 1, 0.0)] * 30, Pipeline((Machine(),) * 20, 4)) == list(range(20))


@pytest.mark.integration
def test_many_different_machines_are_not_searched():
    its = tuple(Machine(1.0 + number) for number in range(16))
    assert best_order([UnitCosts("layer", 1.0, 1, 0.0)] * 20, Pipeline(its, 4)) is None
