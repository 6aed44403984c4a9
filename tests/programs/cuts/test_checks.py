"""Cuts that users write."""

from __future__ import annotations

import pytest

from quorate.core.errors import RecipeError
from quorate.programs.cuts import UnitCosts
from quorate.programs.cuts.common.checks import run_and_validate_cut

UNITS = [UnitCosts("layer", 1.0, 1, 0.0)] * 5


def test_numbers_that_divide_all_units_pass():
    assert run_and_validate_cut(lambda units, holders: (2, len(units) - 2), UNITS, range(2)) == [2, 3]


@pytest.mark.parametrize("counts", [[5], [2, 2], [5, 0], [6, -1], []])
def test_other_numbers_are_refused(counts):
    with pytest.raises(RecipeError, match="divides 5 units into 2 parts as") as refused:
        run_and_validate_cut(lambda units, holders: counts, UNITS, range(2))
    assert refused.value.hint == "return 2 numbers of at least 1, whose sum is 5"


@pytest.mark.parametrize("returned", [None, [2.5, 2.5]])
def test_a_cut_that_fails_is_named(returned):
    def half(units, holders):
        return returned

    with pytest.raises(RecipeError, match="cut `half` failed: TypeError"):
        run_and_validate_cut(half, UNITS, range(2))
