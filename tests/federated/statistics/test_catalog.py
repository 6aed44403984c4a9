"""Settings of a study that don't fit the columns are refused."""

from __future__ import annotations

import pytest

from quorate.core.errors import RecipeError
from quorate.core.settings import StudySettings
from quorate.federated.statistics.catalog import check_units
from quorate.tasks.records import Schema, Variable

SCHEMA = Schema((Variable("age"), Variable("sex", ("f", "m"))), Variable("died", ("no", "yes")), time=Variable("stay"))


@pytest.mark.parametrize("name", ["agee", "sex"])
def test_only_numeric_predictors_and_the_time_have_units(name):
    check_units(SCHEMA, StudySettings(units={"age": "year", "stay": "day"}))
    with pytest.raises(RecipeError, match=f"`units` in .study. names `{name}`"):
        check_units(SCHEMA, StudySettings(units={name: "year"}))
