"""The breast cancer table."""

from __future__ import annotations

import pytest
from sklearn.linear_model import LogisticRegression

from quorate.core.errors import RecipeError
from quorate.tasks.breast_cancer import breast_cancer


@pytest.mark.integration
def test_scikit_learn_classifies_its_test_rows_well():
    task = breast_cancer()
    assert (len(task.train), len(task.test)) == (455, 114)
    assert LogisticRegression().fit(task.train.x, task.train.y).score(task.test.x, task.test.y) > 0.95


def test_a_negative_number_of_units_is_refused():
    with pytest.raises(RecipeError, match="got -1"):
        breast_cancer(hidden=-1)
