from __future__ import annotations

import pytest

from quorate.loops.step.ends import StepEnds


@pytest.mark.parametrize(
    ("order", "expected"),
    [("000", "+++"), ("010101", "-+-+-+"), ("101010", "-+-+-+"), ("021021", "--+--+"), ("00010", "-++--")],
)
def test_a_step_ends_with_the_optimizer_that_ended_the_last_one(order, expected):
    ends = StepEnds(len(set(order)))
    assert "".join("+" if ends.add(int(each)) else "-" for each in order) == expected
