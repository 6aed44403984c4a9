"""What becomes of a study in which a person has an extreme value, or more decimals than the others."""

from dataclasses import replace

import numpy as np
import pytest

from quorate.core.errors import DataError
from quorate.statistics.disclosure.screening.scope import COMBINATIONS, Scope
from quorate.statistics.inputs.design import RegressionSettings, build_design
from quorate.statistics.inputs.recoding import DECIMALS, Recoding
from quorate.statistics.screening.remedies import Remedies
from quorate.tasks.records import Schema, Variable
from tests.statistics.screening.wards import RULES

SCHEMA = Schema(tuple(map(Variable, "abc")), Variable("y"))
PLAIN = Recoding.begin(SCHEMA, RULES)


def mend(test, place, design=None, recoding=PLAIN):
    """Return the recoding after one test has failed."""
    scope = Scope(SCHEMA, 3, design)
    failed = {name: np.zeros(each.shape, dtype=bool) for name, each in scope.list_tests(COMBINATIONS).items()}
    failed[test][place] = True
    remedies = Remedies(scope, recoding)
    remedies.apply(COMBINATIONS, failed)
    return remedies.recoding


@pytest.mark.parametrize(
    ("test", "place", "column"),
    [
        ("tails", (3, 1), 1),
        ("tails", (4, 0), 2),
        ("decimals", DECIMALS - 1, 0),
        ("decimals", 2 * DECIMALS, 2),
        ("leverage", 1, 1),
    ],
)
def test_a_table_drops_the_column_and_a_regression_first_asks_for_true_values(test, place, column):
    design = build_design(SCHEMA, RegressionSettings(), 3)
    approved = replace(PLAIN, has_true_values=True)
    assert mend(test, place) == PLAIN.drop(column)
    assert mend(test, place, design) == approved
    assert mend(test, place, design, approved) == approved.drop(column)


@pytest.mark.parametrize("column", [3, 4], ids=["target", "time"])
def test_a_table_cannot_drop_its_outcome(column):
    with pytest.raises(DataError, match="more decimals"):
        mend("decimals", column * DECIMALS)
