import struct
from datetime import date

import pandas as pd
import polars as pl
import pytest

from quorate.core import extras
from quorate.core.errors import DataError, RecipeError
from quorate.tasks.columns import readstat
from quorate.tasks.columns.description import describe_column
from quorate.tasks.columns.files import read
from quorate.tasks.columns.guard import guard_data
from quorate.tasks.columns.tables import read_rows
from quorate.tasks.data_gate import DataRefused, DataRules

pyreadstat = pytest.importorskip("pyreadstat")
pytestmark = pytest.mark.integration

FRAME = pl.DataFrame(
    {
        "surgery": ["Hüfte", "Knie", "Total hip"],
        "died": [0, 1, 1],
        "age": [61.5, 999, 70],
        "day": [date(1970, 1, 11), None, date(1969, 12, 31)],
    }
)
LABELS = {"died": {0: "alive", 1: "dead"}, "age": {999: "unknown"}}
EXPECTED = {
    "surgery": ["Hüfte", "Knie", "Total hip"],
    "died": ["alive", "dead", "dead"],
    "age": [61.5, None, 70],
    "day": [10, None, -1],
}


def values(rows):
    return {name: each.values.to_list() for name, each in rows.columns.items()}


def test_stata_has_labels_dates_and_extended_missing_values(tmp_path):
    path = tmp_path / "a.dta"
    pyreadstat.write_dta(FRAME, path, variable_value_labels=LABELS, column_labels={"died": "Vital status"})
    path.write_bytes(path.read_bytes().replace(struct.pack("<d", 70), struct.pack("<Q", 0x7FE0010000000000)))  # `.a`
    rows = read_rows(tmp_path, "a.dta")
    assert values(rows) == EXPECTED | {"age": [61.5, None, None]}
    assert "`age`: read 999 = unknown as missing" in str(rows.notes)
    assert describe_column(rows.columns["died"]).note.startswith("Vital status; 0 = alive, 1 = dead")


def test_spss_at_a_site_has_missing_ranges_and_no_trace_of_forbidden_columns(tmp_path):
    frame = FRAME.with_columns(größe=1, region=pl.Series(["NA", "01", "x"]))
    labels = LABELS | {"größe": {1: "tall"}, "region": {"NA": "America", "01": "Europe"}}
    missing = {"age": [{"lo": 900, "hi": float("inf")}], "region": ["x"], "größe": [9]}
    path = tmp_path / "a.zsav"
    pyreadstat.write_sav(frame, path, compress=True, variable_value_labels=labels, missing_ranges=missing)
    with guard_data(DataRules(tmp_path, never=("größe",))):
        rows = read_rows(tmp_path, "a.zsav", encoding="cp437")
    assert values(rows) == EXPECTED | {"region": ["America", "Europe", None]}
    assert "größe" not in str(rows.notes)


@pytest.mark.parametrize(("encoding", "word"), [("", "Hüften"), ("cp1251", "Колено")])
def test_a_transport_file_names_neither_its_encoding_nor_its_labels(tmp_path, encoding, word):
    path = tmp_path / "a.xpt"
    pyreadstat.write_xport(FRAME, path, variable_format={"died": "STATUS."})
    path.write_bytes(path.read_bytes().replace("Hüfte".encode(), word.encode(encoding or "cp1252")))
    rows = read_rows(tmp_path, "a.xpt", encoding=encoding)
    assert [each[0] for each in values(rows).values()] == [word, 0, 61.5, 10]
    assert "`died`: read codes without labels" in str(rows.notes)
    assert ("Windows-1252" in str(rows.notes)) == (not encoding)


def test_a_catalog_gives_labels_if_the_rules_allow_it(tmp_path, monkeypatch):
    pyreadstat.write_xport(FRAME, tmp_path / "a.xpt", variable_format={"died": "STATUS5."})
    catalog = tmp_path / "formats.sas7bcat"
    catalog.touch()  # pyreadstat writes no catalogs
    parse = readstat._parse
    parsed = {"formats": {"STATUS.": [[0.0, "alive"], [1.0, "dead"]]}}, None
    monkeypatch.setattr(readstat, "_parse", lambda path, *rest: parsed if path == catalog else parse(path, *rest))
    with guard_data(DataRules(tmp_path, never=("age",))) as gate:
        assert values(read_rows(tmp_path, "a.xpt"))["died"] == EXPECTED["died"]
    assert str(catalog) in gate.files
    with guard_data(DataRules(tmp_path, files=("a.xpt",))), pytest.raises(DataRefused, match="sas7bcat"):
        read_rows(tmp_path, "a.xpt")


@pytest.mark.parametrize(("name", "writer"), [("a.dta", "write_dta"), ("a.sav", "write_sav"), ("a.xpt", "write_xport")])
def test_a_truncated_file_is_refused(tmp_path, name, writer):
    path = tmp_path / name
    getattr(pyreadstat, writer)(FRAME, path)
    path.write_bytes(path.read_bytes()[:-80])
    with pytest.raises(DataError, match="is truncated"):
        read_rows(tmp_path, name)


def test_a_huge_table_is_refused_by_its_header(tmp_path):
    path = tmp_path / "a.sav"
    pyreadstat.write_sav(FRAME, path)
    content = path.read_bytes()
    path.write_bytes(content[:80] + struct.pack("<i", 10**9) + content[84:])
    with pytest.raises(DataError, match="1,000,000,000 rows of 4 columns"):
        read_rows(tmp_path, "a.sav")


def test_a_missing_library_names_its_extra(tmp_path, monkeypatch):
    (tmp_path / "a.dta").touch()
    monkeypatch.setattr(extras, "find_spec", lambda name: None)
    with pytest.raises(RecipeError, match="Stata files need pyreadstat") as caught:
        read_rows(tmp_path, "a.dta")
    assert "[studies]" in caught.value.hint


def test_a_time_before_1970_keeps_its_day(tmp_path):
    times = pd.to_datetime(["1959-12-31 23:00", "1970-01-01 23:00"])
    pd.DataFrame({"seen": times}).to_stata(tmp_path / "t.dta", write_index=False)
    assert read(tmp_path / "t.dta").columns["seen"].as_text().to_list() == ["1959-12-31", "1970-01-01"]


def test_a_portable_file_is_refused_with_the_name_of_its_format(tmp_path):
    pyreadstat.write_por(pd.DataFrame({"AGE": [50.0, 60.0]}), str(tmp_path / "t.por"))
    with pytest.raises(DataError, match="SPSS portable file"):
        read(tmp_path / "t.por")
