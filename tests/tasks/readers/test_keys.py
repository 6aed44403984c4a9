from __future__ import annotations

from pathlib import Path

import polars as pl
import pytest

from quorate.core.errors import DataError
from quorate.tasks.readers.keys import normalize_keys


def keys(*cells):
    return normalize_keys(Path("shop.csv"), "id", lambda row: row + 2, pl.Series(cells, dtype=pl.String)).to_list()


@pytest.mark.parametrize(
    ("one", "other"), [(" 12 ", "12"), ("12.0", "12"), ("1.2E+01", "12"), ("Ren\u00e9", "Rene\u0301"), ("12,0", "12")]
)
def test_equivalent_key_spellings_are_normalized(one, other):
    assert keys(one) == keys(other)


@pytest.mark.parametrize(
    ("one", "other"), [("0012", "12"), ("AB1", "ab1"), ("v1.0", "v1"), ("1.1.0", "1.1"), ("1 2", "12")]
)
def test_distinct_keys_stay_distinct(one, other):
    assert len(keys(one, other)) == 2


@pytest.mark.parametrize(
    ("cells", "says"),
    [
        (["7", "8", "7.0"], "`shop.csv`: rows 2 and 4 have the same `id`, `7`\nhint: one row for each key"),
        (["7", " "], "`shop.csv`: row 3 has no `id`, by which rows are matched\nhint: fill it in"),
        (["1.23E+09"], "row 2 has `1.23E+09` as `id`, which a spreadsheet has rounded"),
    ],
)
def test_keys_that_identify_no_row_are_refused_with_their_lines(cells, says):
    with pytest.raises(DataError, match=says.replace("+", r"\+")):
        keys(*cells)
