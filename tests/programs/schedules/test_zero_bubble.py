from __future__ import annotations

from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import RecipeError
from quorate.programs.schedules import parts_by_rank
from quorate.programs.schedules.zero_bubble import zero_bubble
from tests.programs.schedules.playing import COSTS, SIZES, in_memory, lists, play


@pytest.mark.slow
@pytest.mark.parametrize("v", [1, 2, 3])
@pytest.mark.parametrize(("p", "m"), SIZES)
def test_gradients_of_weights_fill_the_idle_time_with_the_memory_of_1f1b(p, m, v):
    actions = lists(partial(zero_bubble, parts=v), p, m)
    assert in_memory(actions) == [p] * p
    for f, i, w in COSTS:
        assert play(actions, f, i, w) == pytest.approx(m * (f + i + w) + (p - 1) * (f + i - w) / v, abs=1e-9)


def test_the_last_rank_computes_gradients_of_weights_later():
    written = [
        " ".join(f"{kind[0]}{number}" for kind, _, number in zero_bubble(rank, 2, 3, parts=1)) for rank in range(2)
    ]
    assert written == ["f0 f1 i0 w0 f2 i1 w1 i2 w2", "f0 i0 f1 i1 w0 f2 i2 w1 w2"]


@pytest.mark.integration
@given(p=st.integers(1, 7), m=st.integers(1, 12), costs=st.tuples(*[st.sampled_from([0.25, 0.5, 1.0, 1.5, 3.0])] * 3))
@settings(max_examples=60, deadline=None)
def test_one_part_a_rank_takes_any_number_of_micro_batches_and_the_formula_holds(p, m, costs):
    single = partial(zero_bubble, parts=1)
    assert parts_by_rank(single, p) == [(rank,) for rank in range(p)]
    assert max(in_memory(lists(single, p, m))) <= min(p, m)
    forward, inputs, _ = costs
    idle = (p - 1) * (forward + inputs) - (min(m, p) - 1) * min(costs)
    assert play(lists(single, p, m), *costs) == pytest.approx(m * sum(costs) + idle, abs=1e-9)


def test_refuses_a_rank_without_parts_and_rounds_that_are_not_full():
    with pytest.raises(
        RecipeError, match=r"needs at least one part of the model on each rank, got parts = 0\nhint: parts = 2"
    ):
        zero_bubble(0, 4, 8, parts=0)
    with pytest.raises(RecipeError, match=r"`zero_bubble` on 4 ranks .* got 7\nhint: .* or parts = 1 in \["):
        zero_bubble(0, 4, 7)
