"""Random units and machines, and all ways to cut a pipeline."""

from __future__ import annotations

from itertools import combinations, pairwise
from math import inf

from hypothesis import strategies as st

from quorate.programs.cuts import Machine, UnitCosts

units = st.lists(
    st.builds(
        UnitCosts,
        st.just("unit"),
        st.integers(0, 9).map(float),
        st.integers(0, 9),
        st.integers(0, 9).map(float),
        st.integers(0, 9).map(float),
    ),
    min_size=1,
    max_size=8,
)
machines = st.builds(
    Machine,
    st.sampled_from([1.0, 2.0, 3.5]),
    st.sampled_from([0.5, 4.0, inf]),
    st.sampled_from([60.0, 150.0, inf]),
    st.just(4.0),
    st.sampled_from([1.0, 3.0]),
)


def all_cuts(n, parts):
    return [[b - a for a, b in pairwise((0, *ends, n))] for ends in combinations(range(1, n), parts - 1)]
