"""Parts of equal work, as far as whole units allow, for equal machines."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from quorate.programs.cuts import UnitCosts, require_enough
from quorate.programs.cuts.common.division import minimise_slowest_part, range_sums


def equal(units: Sequence[UnitCosts], holders: Sequence[int]) -> list[int]:
    """Cut the model into parts of nearly equal work, and return the number of units in each part."""
    require_enough(units, len(holders))
    work = range_sums([max(unit.work, 1e-9) for unit in units])
    ends = minimise_slowest_part(work.expand(len(holders), -1, -1))
    assert ends is not None
    return [end - start for start, end in pairwise([0, *ends])]
