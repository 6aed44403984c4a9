"""Random changes of a machine's speed, and a plain computation of the work that it does."""

from __future__ import annotations

import itertools
from math import inf

from hypothesis import strategies as st

quarters = st.integers(0, 40).map(lambda k: k / 4)
changes = st.lists(
    st.tuples(quarters, st.integers(1, 12).map(lambda k: k / 4), st.sampled_from([0.5, 2.0, 3.0, inf])).map(
        lambda drawn: (drawn[0], drawn[0] + drawn[1], drawn[2])
    ),
    max_size=5,
)


def slow_work(changes, start, end):
    """Add up the work done between two times in small steps, each of one speed."""
    times = sorted(
        {start, end, *(time for since, until, _ in changes for time in (since, until) if start < time < end)}
    )
    total = 0.0
    for first, last in itertools.pairwise(times):
        speed = 1.0
        for since, until, factor in changes:
            if since <= first < until:
                speed /= factor
        total += speed * (last - first)
    return total
