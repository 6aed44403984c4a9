"""Amounts are numbers with a note, or get a remedy."""

import polars as pl
import pytest

from quorate.tasks.columns.tables import read_rows
from quorate.tasks.common.split_options import SplitOptions, use_split_options


def read(folder, cells):
    pl.DataFrame({"b": 1, "a": cells}).write_csv(folder / "t.csv")
    return read_rows(folder, "t.csv")


@pytest.mark.parametrize(
    "amounts",
    [
        {"$1,200.50": 1200.5, "$  (300)": -300, "$ -": 0, "0": 0},
        {"1.200,50 €": 1200.5, "(300 €)": -300, "12,- €": 12},
        {"45 %": 45, "(4.5)%": -4.5, "(2%)": -2},
        {"CHF 12.-": 12, "CHF 1'200.50": 1200.5},
        {"R$ 1.200,50": 1200.5, "R$3": 3},
        {"Rs. 12,34,567": 1234567, "Rs. 5": 5},
        {"850 sq ft": 850, "90 sq ft": 90},
        {"$12/mo": 12, "$9/mo": 9},
        {"(300)": -300, "5": 5},
    ],
)
def test_amounts_are_numbers_with_a_note(tmp_path, amounts):
    rows = read(tmp_path, list(amounts))
    assert rows.columns["a"].values.to_list() == list(amounts.values())
    assert "read amounts as numbers: `a`" in rows.notes[0]


@pytest.mark.parametrize(
    ("forms", "has_remedy"),
    [("{}kg|{}lb", True), ("${}K|${}M", True), ("${}|Free", True), ("{} Main Street", False), ("{}/M|{}/F", False)],
)
def test_mixed_units_get_a_remedy_and_other_texts_none(tmp_path, forms, has_remedy):
    rows = read(tmp_path, [form.format(number) for number in range(1, 30) for form in forms.split("|")])
    assert rows.columns["a"].kind != "number"
    assert any("NOT read as numbers" in each for each in rows.notes) == has_remedy


def test_run_of_0_5_keeps_its_categories(tmp_path):
    with use_split_options(SplitOptions(before_0_6=True)):
        assert read(tmp_path, ["US$5", "US$7"]).columns["a"].kind == "category"
