from pathlib import Path

import polars as pl
import pytest

from quorate.core.errors import DataError
from quorate.tasks.columns import ByName, Cells, Table
from quorate.tasks.columns.kinds import parse_columns
from quorate.tasks.columns.variables import Variable
from quorate.tasks.data_gate.column_settings import ColumnSettings

DIED = {"1": "alive", "2": "dead", "9": "unknown"}


def parse(codes, labels, settings):
    cells = Cells(pl.Series([None] * len(codes), dtype=pl.String), pl.Series(codes, dtype=pl.Float64))
    table = Table(Path("a.dta"), ByName(x=cells), lambda row: row + 1, _variables={"x": Variable(labels=labels)})
    return parse_columns(table, {"x": ColumnSettings(**settings)}, "site.toml")["x"].values.to_list()


@pytest.mark.parametrize(
    ("codes", "labels", "settings", "expected"),
    [
        ([1, 2, 9, 3, None], DIED, {}, ["alive", "dead", "unknown", "3", None]),
        ([1, 2, 9], DIED, {"kind": "number"}, [1, 2, None]),
        ([1, 2, 9], DIED, {"missing": ["unknown"], "values": {"1": "no", "2": "yes"}}, ["no", "yes", None]),
        ([1, 2, 9], DIED, {"missing": [9], "values": {"alive": 0, "dead": 1}}, [0, 1, None]),
        ([0, 1, 2], {"0": "None", "1": "AA", "2": "Aa"}, {}, ["None", "AA", "Aa"]),
        ([1, 2], {"1": "1", "2": ">1"}, {}, ["1", ">1"]),
        ([40, 999], {"999": "Unknown"}, {}, [40, None]),
        ([999], {"999": "Unknown"}, {"kind": "number"}, [None]),
        ([40, 999], {"999": "Unknown"}, {"not_missing": [999]}, [40, 999]),
        ([40, 999], {"999": "ukjent"}, {"missing": [999]}, [40, None]),
        ([40, 50, 90], {"90": "90 or older"}, {}, [40, 50, 90]),
        ([0, 1, 2, 3], {"0": "no pain", "3": "worst"}, {}, [0, 1, 2, 3]),
    ],
)
def test_labelled_codes_become_categories_or_numbers(codes, labels, settings, expected):
    assert parse(codes, labels, settings) == expected


@pytest.mark.parametrize(
    ("codes", "labels", "settings", "problem"),
    [
        ([40, 98, 99], {"99": "ukjent"}, {}, "row 3 has `99` as `x`, which has the label `ukjent`"),
        ([22, 31, 0], {"0": "scale broken"}, {}, "may not be a measurement"),
        ([1, 2], {"1": "10", "2": "50"}, {"kind": "number"}, "another number as its label"),
        ([1, 2], DIED, {"values": {"dead": 1}}, "`alive` as `x`, which is not listed"),
    ],
)
def test_ambiguous_codes_are_refused(codes, labels, settings, problem):
    with pytest.raises(DataError, match=problem):
        parse(codes, labels, settings)
