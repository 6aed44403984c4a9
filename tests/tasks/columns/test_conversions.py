"""Conversions of units, by their legal definitions."""

import polars as pl
import pytest

from quorate.core.errors import DataError
from quorate.tasks.columns.conversions import convert_numbers, is_convertible
from quorate.tasks.columns.tables import read_rows


@pytest.mark.parametrize(
    ("number", "source", "target", "expected"),
    [
        (1, "lbs", "kg", 0.45359237),
        (0.48, "g", "mg", 480),
        (5, "\N{MICRO SIGN}g", "mcg", 5),
        (1, "in", "cm", 2.54),
        (18, "months", "years", 1.5),
        (2, "Wochen", "d", 14),
        (1, "g/L", "mg/dL", 100),
        (60, "mL/min", "l/h", 3.6),
        (98.6, "\N{DEGREE SIGN}F", "\N{DEGREE SIGN}C", 37),
        (1, "kcal", "kJ", 4.184),
    ],
)
def test_known_units_are_converted(number, source, target, expected):
    assert convert_numbers(pl.Series([float(number)]), source, target)[0] == pytest.approx(expected, rel=1e-12)


@pytest.mark.parametrize(("source", "target"), [("mg/dL", "mmol/L"), ("$", "EUR"), ("m", "months"), ("Mg", "mg")])
def test_no_conversion_is_guessed(source, target):
    assert not is_convertible(source, target)


def read_doses(folder, settings, *units):
    for number, unit in enumerate(units):
        (folder / f"{number}.csv").write_text(f"dose,y\n2 {unit},a\n2 {unit},b\n3 {unit},a\n")
    (folder / "site.toml").write_text(f"[columns.dose]\n{settings}")
    return read_rows(folder, "*.csv").columns["dose"].values.to_list()[::3]


@pytest.mark.parametrize(
    ("settings", "units", "expected"),
    [
        ("", ["g", "mg", "mg"], [2000, 2, 2]),
        ('unit = "g"', ["g", "mg", "mg"], [2, 0.002, 0.002]),
        ('unit = "tablets"\nfactor = 1', ["pills", "tabs"], [2, 2]),
    ],
)
def test_files_get_one_unit(tmp_path, settings, units, expected):
    assert read_doses(tmp_path, settings, *units) == expected


@pytest.mark.parametrize(("settings", "units"), [('unit = "mg"', ["mg", "ml"]), ("factor = 0.001", ["mg", "g"])])
def test_a_setting_for_all_files_hides_no_other_unit(tmp_path, settings, units):
    with pytest.raises(DataError, match="`dose` has the unit"):
        read_doses(tmp_path, settings, *units)
