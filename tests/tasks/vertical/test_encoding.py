from __future__ import annotations

from pathlib import Path

import polars as pl
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import DataError
from quorate.tasks.columns.kinds import Column
from quorate.tasks.vertical.binned import BinnedColumns
from quorate.tasks.vertical.encoding import fit_encoding
from tests.tasks.vertical.cells import encode_cells

PATH = Path("bank.csv")


def columns(cells, bins=4, *, is_text=False):
    return encode_cells(PATH, "age", range(2, len(cells) + 2), cells, bins, is_text)


@pytest.mark.integration
@settings(max_examples=30, deadline=None)
@given(st.lists(st.floats(-1e6, 1e6, width=32), min_size=2, max_size=20), st.integers(1, 8))
def test_larger_numbers_have_larger_entries(values, bins):
    found = columns([repr(value) for value in values], bins)
    assert found.shape == (len(values), bins)
    assert 0 <= found.min() <= found.max() <= 1
    order = torch.tensor(values, dtype=torch.float64).argsort()
    assert bool((found[order].diff(dim=0) >= 0).all())


def test_numbers_get_a_piecewise_linear_encoding():
    assert columns(["0", "10", "20", "30", "40", "25"])[5].tolist() == [1, 1, 0.5, 0]


def test_rare_texts_share_the_last_entry():
    found = columns(["a", "a", "a", "b", "b", "c", "d", "?"], 3)
    assert found.argmax(dim=1).tolist() == [0, 0, 0, 1, 1, 2, 2, 0]
    assert found.sum(dim=1).tolist() == [1] * 7 + [0]


def test_missing_values_are_zero():
    assert columns(["1", "", "3", "NaN", "n/a"])[[1, 3, 4]].sum() == 0
    assert columns(["", ""]).sum() == 0


def test_numbers_may_be_codes():
    assert columns(["10115", "80331", "10115"], 2, is_text=True).tolist() == [[1, 0], [0, 1], [1, 0]]


def test_numbers_may_be_written_in_other_ways():
    assert torch.equal(columns(["€1,000.50", "", "(€2.00)"]), columns(["1000.5", "", "-2"]))
    with pytest.raises(DataError, match="`1,234` in column `age` can be two numbers"):
        columns(["1,234", "5,678"])


def test_a_stray_text_among_numbers_is_refused_with_its_line():
    with pytest.raises(DataError, match=r"`bank\.csv`: row 42 has `old` as `age`, which is not a number"):
        columns([str(number) for number in range(40)] + ["old"])


def encode(encoding, *values):
    column = Column("", encoding.kind, pl.Series(values, dtype=pl.Float64 if encoding.edges is not None else None))
    return BinnedColumns.from_columns([encoding(column)], len(values), encoding.bins)[:].tolist()


def test_new_rows_are_encoded_as_the_training_data():
    ages = fit_encoding(Column("age", "number", pl.Series([0.0, 10.0, 20.0, 30.0, 40.0])), 4)
    assert encode(ages, 25.0, 100.0, None) == [[1, 1, 0.5, 0], [1, 1, 1, 1], [0, 0, 0, 0]]
    cities = fit_encoding(Column("city", "category", pl.Series(["Ulm", "Bonn"])), 2)
    assert encode(cities, "ULM", "Kiel", None) == [[0, 1], [0, 0], [0, 0]]


def test_text_codes_are_matched_exactly():
    codes = fit_encoding(Column("code", "text", pl.Series(["a1", "a1", "A1", "1.10", "1.1"])), 4)
    assert encode(codes, "a1", "A1", "1.1", "1.10") == torch.eye(4)[[0, 3, 1, 2]].tolist()
