from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.analyses.advice.report import pareto_front

POINTS = st.lists(st.tuples(st.integers(0, 9), st.integers(0, 9), st.just("")), min_size=1, max_size=12)


@pytest.mark.integration
@settings(max_examples=50)
@given(POINTS)
def test_every_point_is_on_the_pareto_front_or_beaten_by_one_that_is(points):
    front = pareto_front(points)
    for x, y, name in points:
        beaten = any(a <= x and b <= y and (a, b) != (x, y) for a, b, _ in front)
        assert beaten != ((x, y, name) in front)
