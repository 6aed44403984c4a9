from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.core import units


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, "–"),  # noqa: RUF001
        (0, "0 s"),
        (4e-5, "40.0 µs"),
        (0.35, "350 ms"),
        (95, "95.0 s"),
        (600, "10.0 min"),
        (9000, "2.50 h"),
        (math.nan, "nan"),
    ],
)
def test_times_are_written_in_sensible_units(value, text):
    assert units.seconds(value) == text


@pytest.mark.parametrize(("value", "text"), [(0, "0 B"), (999, "999 B"), (1234567, "1.23 MB"), (5e18, "5,000 PB")])
def test_bytes_are_written_with_si_prefixes(value, text):
    assert units.size(value) == text


@given(count=st.integers(0, 10**15))
def test_a_number_of_bytes_is_written_to_three_significant_digits(count):
    number, unit = units.size(count).split()
    factor = {sign: 1000.0**power for power, sign in enumerate(("B", "kB", "MB", "GB", "TB", "PB"))}[unit]
    assert abs(float(number.replace(",", "")) * factor - count) <= 0.0051 * count


@pytest.mark.parametrize(("value", "text"), [(0, "0 mJ"), (0.5, "500 mJ"), (459, "459 J"), (3.6e6, "3.60 MJ")])
def test_energy_is_written_with_si_prefixes(value, text):
    assert units.joules(value) == text


@pytest.mark.parametrize(
    ("value", "text"),
    [
        *((None, "–"), (0, "0 EUR"), (5.519e-06, "< 0.01 EUR"), (0.01, "0.01 EUR"), (0.35, "0.35 EUR")),  # noqa: RUF001
        *((9.994, "9.99 EUR"), (9.996, "10 EUR"), (12.3, "12 EUR"), (1234.5, "1,234 EUR"), (math.inf, "inf")),
    ],
)
def test_money_is_formatted_with_an_optional_currency(value, text):
    assert units.money(value, "EUR") == text
    assert units.money(value) == text.removesuffix(" EUR")


@pytest.mark.parametrize(("value", "text"), [(None, "–"), (0.0606, "60.6 mg"), (475, "475 g"), (2e6, "2.00 t")])  # noqa: RUF001
def test_masses_are_written_with_si_prefixes(value, text):
    assert units.grams(value) == text
