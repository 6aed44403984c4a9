"""Equal cuts against all possible ones."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from quorate.programs.cuts import UnitCosts
from quorate.programs.cuts.equal import equal
from tests.programs.cuts.random_costs import all_cuts


def heaviest(work, counts):
    ends = [0]
    for count in counts:
        ends.append(ends[-1] + count)
    return max(sum(work[a:b]) for a, b in pairwise(ends))


@given(st.lists(st.integers(1, 20), min_size=1, max_size=9), st.integers(1, 4))
def test_the_heaviest_part_is_as_light_as_possible(work, parts):
    if parts <= len(work):
        found = equal([UnitCosts("layer", float(each), 1, 0.0) for each in work], range(parts))
        assert heaviest(work, found) == min(heaviest(work, counts) for counts in all_cuts(len(work), parts))
