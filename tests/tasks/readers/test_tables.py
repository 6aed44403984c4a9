from __future__ import annotations

import pytest

from quorate.core.errors import DataError
from quorate.tasks.readers.tables import bad_cell, plain_number, read_table


def read(path, text, **options):
    path.write_text(text)
    return [cells for _, cells in read_table(path, ("who", "seconds"), header="who,seconds", **options)]


@pytest.mark.parametrize(
    ("text", "cells"),
    [
        ("who;seconds\na;10,5\nb;9000\n", ["10.5", "9000"]),
        ("who\tseconds\na\t10.125\nb\t9.000\n", ["10.125", "9.000"]),  # no comma says that points separate thousands
        ("who,seconds\na,10.125\nb,9.000\n", ["10.125", "9.000"]),
    ],
)
def test_decimal_commas_are_read_where_they_separate_no_cells(tmp_path, text, cells):
    assert [seconds for _, seconds in read(tmp_path / "a", text, decimals=["seconds"])] == cells


@pytest.mark.parametrize(
    "text", ["who;seconds\na;10,5\nb;9.000\n", "who;seconds\nb;9.000\n", "who\tseconds\nb\t9.000\na\t10,5\n"]
)
def test_a_point_that_may_separate_thousands_is_refused(tmp_path, text):
    with pytest.raises(DataError, match=r"line \d has `9.000`, whose point may separate thousands or decimals"):
        read(tmp_path / "a", text, decimals=["seconds"])


def test_titles_are_left_out_without_a_header_too(tmp_path):
    assert read(tmp_path / "a", "Waiting times\n\na,1\nb,2\n", optional=True) == [["a", "1"], ["b", "2"]]


def test_the_last_column_may_have_any_name(tmp_path):
    assert read(tmp_path / "a", "Duration (s),WHO\n1,a\n", any_last=True) == [["a", "1"]]
    with pytest.raises(DataError, match="must be `who,seconds`"):
        read(tmp_path / "a", "duration,who,city\n1,a,b\n", any_last=True)


@pytest.mark.parametrize(
    ("cell", "plain"),
    [
        *(("12", "12"), ("12.0", "12"), ("-3,0", "-3"), ("12.00", "12.00"), ("1.5", "1.5"), ("10.50", "10.50")),
        *(("3.9E+01", "39"), ("4.0E+00", "4"), ("3.5e0", "3.5"), ("9.64982703E+08", "964982703")),
        *(("9.65E+08", "9.65E+08"), ("1E+05", "1E+05"), ("1.5E-03", "1.5E-03"), ("x", "x"), ("", "")),
    ],
)
def test_numbers_are_plain_if_no_digit_is_lost(cell, plain):
    assert plain_number(cell) == plain


@pytest.mark.parametrize(
    ("cell", "hint"),
    [
        *(("", "is missing"), ("NaN", "is missing"), ("#DIV/0!", "is missing"), ("9.65E+08", "has rounded it")),
        *(("964,982,703", "between thousands"), ("1\xa0382", "between thousands"), ("Total", "rows of totals")),
    ],
)
def test_the_hint_for_a_cell_names_the_cause(tmp_path, cell, hint):
    assert hint in bad_cell(tmp_path, 3, "age", cell, "whole number").hint


@pytest.mark.parametrize("text", ["Report of May\nwho;Secnods\na;1\n", "who,seconds,Seconds\na,1,2\n"])
def test_a_header_names_each_column_once(tmp_path, text):
    with pytest.raises(DataError, match="line 1 must be `who,seconds`"):
        read(tmp_path / "a", text)


def test_capitals_and_blanks_in_the_names_of_columns_make_no_difference(tmp_path):
    assert read(tmp_path / "a", "SECONDS |other| Who\n1|2|3\n") == [["3", "1"]]


def test_decimal_commas_are_not_taken_for_separators_of_a_table_without_a_header(tmp_path):
    (tmp_path / "a").write_text("a;1,5;2,5\n")
    rows = read_table(tmp_path / "a", ("who", "from", "to"), header="", decimals=("from", "to"), optional=True)
    assert list(rows) == [(1, ["a", "1.5", "2.5"])]
