"""A server can settle the encoding of the requested columns, but not which columns they are."""

from __future__ import annotations

import pytest

from quorate.core.errors import Forbidden
from quorate.runs.federation.settled_features import require_requested_columns


@pytest.mark.parametrize(
    ("task", "names"),
    [
        ({"predictors": ["age"]}, ["age", "virus"]),
        ({"predictors": ["age"]}, ["age", "virus", "sick"]),
        ({"owner": "ward"}, ["Ward", "sick"]),
        ({}, ["sick", "sick"]),
        ({}, []),
    ],
)
def test_another_target_or_input_is_refused(task, names):
    with pytest.raises(Forbidden, match="the server has settled"):
        require_requested_columns(task, "sick", [{"name": name} for name in names])


@pytest.mark.parametrize("task", [{}, {"predictors": ["age_years", "bmi"]}])
def test_fewer_inputs_and_other_spellings_are_accepted(task):
    require_requested_columns(task, "sick", [{"name": "Age (years)"}, {"name": "Sick"}])
