"""Numbers are printed as journals do."""

from __future__ import annotations

import pytest

from quorate.runs.report.study.measures import find_measure
from quorate.runs.report.study.numbers import MINUS, format_number, format_p, format_percent, format_ratio
from quorate.statistics.results import Estimate


def test_p_values_are_never_0_or_1():
    values = (0.0, 0.00099, 0.0012, 0.0496, 0.0996, 0.234, 0.999)
    assert list(map(format_p, values)) == ["<0.001", "<0.001", "0.001", "0.050", "0.10", "0.23", ">0.99"]


def test_a_percentage_is_0_or_100_only_if_the_share_is():
    assert list(map(format_percent, (0, 1e-5, 0.5532, 0.99999, 1))) == ["0.0%", "<0.1%", "55.3%", ">99.9%", "100.0%"]


def test_value_rounded_to_zero_has_no_minus_sign():
    assert format_number(-0.0001, 2) == "0.00"


@pytest.mark.parametrize(
    ("numbers", "expected"),
    [
        ((1.00312, 1.00041, 1.00583), ("1.0031", "1.0004 to 1.0058")),
        ((0.1234, 0.0456, 0.3321), ("0.12", "0.046 to 0.33")),
        ((12.345, 1.234, 123.45), ("12.3", "1.23 to 123")),
        ((1234.5, 12.345, 123456.7), ("1,230", "12.3 to 123,000")),
    ],
)
def test_ratio_has_enough_digits_to_differ_from_its_interval_ends(numbers, expected):
    assert format_ratio(Estimate(value=numbers[0], lower=numbers[1], upper=numbers[2])) == expected


@pytest.mark.parametrize(
    ("name", "numbers", "expected"),
    [
        ("rmse", (23847.3, 21012.9, 26681.7), ("23,800", "21,000 to 26,700")),
        ("rmse", (23847.3, 23840.1, 23854.6), ("23,847", "23,840 to 23,855")),
        ("mean_error", (1234.5, 3.2, 2465.8), ("1,200", "3 to 2,500")),
        ("auc", (0.6853, 0.5512, 0.8194), ("0.69", "0.55 to 0.82")),
        ("auc", (0.6853, 0.6601, 0.7104), ("0.685", "0.660 to 0.710")),
        ("sensitivity", (0.9312, 0.7234, 0.9971), ("93%", "72% to 99.7%")),
    ],
)
def test_a_metric_is_rounded_to_two_digits_of_its_interval_width(name, numbers, expected):
    assert find_measure(name).format(Estimate(value=numbers[0], lower=numbers[1], upper=numbers[2])) == expected


@pytest.mark.parametrize(
    ("name", "numbers", "expected"),
    [
        ("rmse", (1234, 1184, 1284), ("1,230", "1,180 to 1,280")),
        ("mean_error", (-1234.5, -2465.8, 0), (f"{MINUS}1,200", f"{MINUS}2,500 to 0")),
        ("mean_error", (1234.5, 37, 2465.8), ("1,200", "40 to 2,500")),
        ("calibration_slope", (5.678, 1, 10.5), ("5.68", "1.00 to 10.50")),
        ("calibration_slope", (5.678, 1, 11), ("6", "1 to 11")),
        ("r2", (0.0567, 0, 0.1), ("0.06", "0.00 to 0.10")),
        ("sensitivity", (0.0042, 0, 0.1), ("0.4%", "0% to 10%")),
        ("sensitivity", (0.99, 0.01, 1), ("99%", "1% to 100%")),
        ("sensitivity", (0.5432, 0.5, 0.59), ("54.3%", "50.0% to 59.0%")),
        ("rmse", (0.012345, None, None), ("0.0123", "")),
    ],
)
def test_rounding_at_the_limits_of_widths_and_values(name, numbers, expected):
    assert find_measure(name).format(Estimate(value=numbers[0], lower=numbers[1], upper=numbers[2])) == expected
