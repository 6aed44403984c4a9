"""Codes for missing values are told from the tails of measured ones."""

import numpy as np
import pytest

from quorate.tasks.columns.missing_codes import find_missing_codes

RANDOM = np.random.default_rng(0)
BMI = RANDOM.normal(27, 4, 300).round(1)
INCOME = RANDOM.lognormal(10, 1, 300).round()
SCALE = RANDOM.integers(1, 6, 300)


@pytest.mark.parametrize(
    ("values", "codes"),
    [
        (BMI, [999]),
        (BMI, [99.9, 99.9]),
        (BMI, [0, 0, 0]),
        (BMI, [-1, 998, 999]),
        (BMI, [255] * 5),
        (BMI + 1950, [99]),
        (INCOME, [-99]),
        (INCOME, [-1] * 5),
        (SCALE, [9, 9]),
        (SCALE, [-1] * 3),
        (SCALE % 2, [9]),
    ],
)
def test_codes_are_found(values, codes):
    assert set(find_missing_codes(np.r_[values, codes, np.nan])) == set(codes)


@pytest.mark.parametrize(
    "values",
    [
        INCOME,
        np.r_[BMI, 61.3],
        np.r_[BMI, np.zeros(200)],
        SCALE - 2.0,
        SCALE % 3 - 1.0,
        np.r_[np.full(20, 9), 12 + 2 * SCALE.clip(max=3) - 2.0],  # years of school
        np.r_[RANDOM.normal(40, 12, 3000).round().clip(1, 90), 90, 90, np.full(20, 99)],  # hours of work
    ],
)
def test_measured_values_are_no_codes(values):
    assert find_missing_codes(values) == []
