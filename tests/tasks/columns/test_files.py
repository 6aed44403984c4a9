import codecs
import datetime
import gzip

import polars as pl
import pytest
import xlsxwriter

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.columns.files import read
from quorate.tasks.columns.gated_tables import read_guarded
from quorate.tasks.columns.guard import guard_data
from quorate.tasks.columns.tables import read_rows
from quorate.tasks.data_gate import DataRules

EXPECTED = {"name": ["Ann", "Bob", "Zoë"], "age": ["5", None, "7"]}
PLAIN = "name,age\nAnn,5\nBob,\nZoë,7\n"


def cells(table):
    return {name: each.as_text().to_list() for name, each in table.columns.items()}


FORMS = {
    "commas": PLAIN.encode(),
    "semicolons": PLAIN.replace(",", ";").encode(),
    "tabs": PLAIN.replace(",", "\t").encode(),
    "bars": PLAIN.replace(",", "|").encode(),
    "Windows": PLAIN.replace("\n", "\r\n").encode("utf-8-sig"),
    "old Mac": PLAIN.replace("\n", "\r").encode(),
    "Windows-1252": PLAIN.encode("cp1252"),
    "UTF-16": PLAIN.encode("utf-16"),
    "UTF-32": codecs.BOM_UTF32_LE + PLAIN.encode("utf-32-le"),
    "gzip": gzip.compress(PLAIN.encode(), mtime=0),
    "named separator": f"sep=,\n{PLAIN}".encode(),
    "title": f"Patients of 2024\n\n{PLAIN}".encode(),
    "title in a cell": f"Patients of 2024,\n,\n{PLAIN}".encode(),
    "blank rows": PLAIN.replace("\n", "\n\n").encode(),
    "blank columns": PLAIN.replace("\n", ",,\n").encode(),
    "total": f"{PLAIN}Total,12\n".encode(),
    "note": f"{PLAIN}Source: the office of statistics,\n".encode(),
    "repeated header": PLAIN.replace("Zo\u00eb", "name,age\nZo\u00eb").encode(),
    "quotation marks": PLAIN.replace("Ann", '"Ann"').encode(),
    "blanks, and a word for a missing value": PLAIN.replace(",5", ", 5").replace("Bob,", "Bob,n.a.").encode(),
    "no last line end": PLAIN.removesuffix("\n").encode(),
}


@pytest.mark.parametrize("content", FORMS.values(), ids=FORMS)
def test_a_table_is_the_same_in_whatever_form_it_was_saved(tmp_path, content):
    path = tmp_path / "table.csv"
    path.write_bytes(content)
    assert cells(read(path)) == EXPECTED


@pytest.mark.parametrize("content", FORMS.values(), ids=FORMS)
def test_a_site_with_rules_reads_the_same_forms(tmp_path, content):
    path = tmp_path / "table.csv"
    path.write_bytes(content)
    with guard_data(DataRules(tmp_path, columns=("name", "age"), person="name")) as gate:
        table = read_guarded(gate, path, "", "", (), lambda name: False)
    assert cells(table) == EXPECTED
    assert table.origins.unique().numel() == len(table.origins) == 3


@pytest.mark.integration
def test_a_workbook_has_texts_numbers_and_dates(tmp_path):
    path, day = tmp_path / "table.xlsx", datetime.datetime(2024, 1, 2)
    with xlsxwriter.Workbook(path) as workbook:
        sheet = workbook.add_worksheet("Data")
        rows = [
            ["Report"],
            [],
            ["name", "age", "day", "mixed"],
            ["Ann", 5, day, "1,5"],
            ["Bob", 6.5, day, 2.5],
            ["Total", 11.5],
        ]
        for place, row in enumerate(rows):
            for column, cell in enumerate(row):
                if cell is day:
                    sheet.write_datetime(place, column, cell, workbook.add_format({"num_format": "dd.mm.yyyy"}))
                else:
                    sheet.write(place, column, cell)
        workbook.add_worksheet("Notes").write(0, 0, "x")
    found = read(path)
    assert cells(found) == {
        "name": ["Ann", "Bob"],
        "age": ["5", "6.5"],
        "day": ["2024-01-02"] * 2,
        "mixed": ["1,5", "2.5"],
    }
    assert [found.place(0), found.place(1)] == [4, 5]
    assert found.notes[0] == "read the sheet `Data`, not `Notes`"
    with pytest.raises(DataError, match="no sheet `data2`"):
        read(path, sheet="data2")


@pytest.mark.integration
def test_unusual_parquet_types_are_read_or_left_out_with_a_note(tmp_path):
    pa = pytest.importorskip("pyarrow")
    columns = {
        "decimal": pa.array([1, 2], pa.decimal128(5, 2)),
        "half": pa.array([1.0, 2.0]).cast(pa.float16()),
        "dictionary": pa.array([1, 2]).dictionary_encode(),
        "zone": pa.array([86_400, 172_800], pa.timestamp("s", "+05:30")),
        "extension": pa.array(["1", "2"], pa.json_() if hasattr(pl, "Extension") else pa.string()),
        "until": pa.array([1, 2**31 - 1], pa.date32()),
        "null": pa.nulls(2),
        "map": pa.array([[("a", 1)], []], pa.map_(pa.string(), pa.int8())),
        "long": pa.array([1, 2], pa.decimal256(76, 38)),
    }
    pytest.importorskip("pyarrow.parquet").write_table(pa.table(columns), tmp_path / "a.parquet")
    rows = read_rows(tmp_path, "a.parquet")
    assert [each.values.to_list() for each in rows.columns.values()] == [[1, 2]] * 5 + [[1, None]] + [[None, None]] * 3
    assert [note.split(": ")[1] for note in rows.notes] == ["`until`", "`map`, `long`"]


def test_infinity_is_refused_until_it_counts_as_missing(tmp_path):
    pl.DataFrame({"ratio": [1.5, float("inf")]}).write_parquet(tmp_path / "a.parquet")
    with pytest.raises(DataError, match="row 2 has `inf` as `ratio`"):
        read_rows(tmp_path, "a.parquet")
    (tmp_path / "site.toml").write_text('[columns.ratio]\nmissing = ["inf"]')
    assert read_rows(tmp_path, "a.parquet").columns["ratio"].values.to_list() == [1.5, None]


def test_a_parquet_file_keeps_its_types(tmp_path):
    path, day = tmp_path / "table.parquet", datetime.date(2024, 1, 2)
    pl.DataFrame({"age": [1.5, None], "name": ["x", "y"], "day": [day, None], "sick": [True, False]}).write_parquet(
        path
    )
    assert cells(read(path)) == {
        "age": ["1.5", None],
        "name": ["x", "y"],
        "day": ["2024-01-02", None],
        "sick": ["true", "false"],
    }


def test_rows_have_the_numbers_that_editors_show(tmp_path):
    path = tmp_path / "table.csv"
    path.write_text('Title\n\nname,age\n"Ann\nLee",5\n\nBob,6\n')
    found = read(path)
    assert [found.place(0), found.place(1)] == [4, 7]


def test_columns_without_names_get_numbers(tmp_path):
    path = tmp_path / "table.csv"
    path.write_text(",a,b\n0,1,2\n1,3,4\n")  # as pandas writes them
    assert list(read(path).columns) == ["column 1", "a", "b"]
    path.write_text('a,b\n"1",3,4\n"2",4,5\n')  # as R writes them
    assert list(read(path).columns) == ["row", "a", "b"]
    path.write_text("1,2\n3,4\n5,6\n")
    assert cells(read(path)) == {"column 1": ["1", "3", "5"], "column 2": ["2", "4", "6"]}
    path.write_text("a,a\n1,2\n3,4\n")
    assert list(read(path).columns) == ["a", "a 2"]


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"", "holds no table"),
        (b"name,age\n", "no rows"),
        (b"name,age\nSmith, John,5\nBob,6\n", "line 2 has 3 cells, but the table has 2 columns"),
        (b"PK\x03\x04", "a zip archive or a workbook"),
        (b"%PDF-1.4", "a PDF"),
        (b"\x1f\x8b\x08aaaa", "is truncated: its gzip stream has no end"),
    ],
)
def test_other_files_are_refused_with_the_reason(tmp_path, content, problem):
    path = tmp_path / "table.csv"
    path.write_bytes(content)
    with pytest.raises(DataError, match=problem):
        read(path)


def test_a_damaged_workbook_is_refused(tmp_path):
    (tmp_path / "table.xlsx").write_bytes(b"PK\x03\x04 cut short")
    (tmp_path / "table.parquet").write_bytes(b"PAR1")
    for name in ("table.xlsx", "table.parquet"):
        with pytest.raises(DataError, match="not a valid"):
            read(tmp_path / name)


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (b"a," * 100_000 + b"a\n1\n", "has 100,001 columns or more; a table may have 100,000"),
        (b"a" * 1_100_000, "no header that ends within its first 1,048,576 characters"),
        (b"a\n" + b"1" * 3_000_000, "line 2 has more than 2,000,000 bytes"),
        (b"a,b,c,d,e,f\n" + b"1\n" * 100_000, "100,001 rows of 6 columns would take at least 16.8 MB"),
    ],
    ids=["columns", "header", "line", "cells"],
)
def test_text_beyond_a_limit_is_refused(tmp_path, monkeypatch, content, says):
    monkeypatch.setattr(limits, "LINE_BYTES", 2_000_000)
    monkeypatch.setattr(limits, "machine_memory", lambda: 10**7)
    (tmp_path / "a.csv").write_bytes(content)
    with pytest.raises(DataError, match=says):
        read(tmp_path / "a.csv")


def read_at_site(path):
    with guard_data(DataRules(path.parent, person="c0")) as gate:
        return read_guarded(gate, path, "", "", (), lambda name: False)


WIDE = ",".join(f"c{number}" for number in range(100)).encode() + b"\n"


@pytest.mark.parametrize("reader", [read, read_at_site])
@pytest.mark.parametrize(
    "content",
    [
        WIDE + b"1\n" * 20_000,
        WIDE + b"1\r" * 20_000,
        WIDE + (b'"a' + b"\n" * 100 + b'"\n') * 200 + b"1\n" * 50_000,
        gzip.compress(b"c0,c1\n" + b"1,2\n" * 50_000),
    ],
    ids=["short rows", "mixed line ends", "long rows first", "gzip"],
)
def test_a_table_far_larger_than_its_file_is_refused(tmp_path, monkeypatch, reader, content):
    monkeypatch.setattr(limits, "FREE_TABLE", 10**6)
    (tmp_path / "a.csv").write_bytes(content)
    with pytest.raises(DataError, match="over 1,000 times the file's size"):
        reader(tmp_path / "a.csv")


@pytest.mark.integration
@pytest.mark.parametrize("reader", [read, read_at_site])
def test_line_breaks_in_cells_count_as_no_rows(tmp_path, monkeypatch, reader):
    monkeypatch.setattr(limits, "FREE_TABLE", 0)
    (tmp_path / "a.csv").write_bytes(WIDE + (b"1," * 99 + b'"a' + b"\n" * 1000 + b'b"\n') * 5)
    assert len(reader(tmp_path / "a.csv")) == 5


@pytest.mark.parametrize("dtype", [pl.String, pl.Categorical])
def test_shared_string_counts_against_the_memory_limit_for_each_cell(tmp_path, monkeypatch, dtype):
    monkeypatch.setattr(limits, "FREE_TABLE", 10**6)
    pl.DataFrame({"a": pl.Series(["x" * 10**4] * 1000, dtype=dtype)}).write_parquet(
        tmp_path / "a.parquet", statistics=False
    )
    with pytest.raises(DataError, match=r"at least 10.* MB of memory, which is over 1,000 times"):
        read(tmp_path / "a.parquet")


@pytest.mark.parametrize("failure", [MemoryError, pl.exceptions.PanicException])
def test_a_panic_or_lack_of_memory_is_a_data_error(tmp_path, monkeypatch, failure):
    def fail(*arguments, **keywords):
        raise failure("no")

    monkeypatch.setattr(pl, "read_csv", fail)
    (tmp_path / "a.csv").write_text("a,b\n1,2\n")
    with pytest.raises(DataError, match=r"a\.csv` can't be read: .*memory"):
        read(tmp_path / "a.csv")


def test_an_escape_sequence_in_a_heading_is_no_number(tmp_path):
    (tmp_path / "a.csv").write_text("\x1b[2Ja,y\n1,2\n3,4\n")
    assert cells(read(tmp_path / "a.csv")) == {"\x1b[2Ja": ["1", "3"], "y": ["2", "4"]}


def test_a_missing_column_is_explained_by_the_missing_header(tmp_path):
    (tmp_path / "a.csv").write_text("5,y\n1,2\n3,4\n")
    with pytest.raises(DataError, match=r"no column `y`: it has no header.*\n.*begin the file with a row"):
        read(tmp_path / "a.csv").columns["y"]


@pytest.mark.parametrize("unit", ["ms", "us", "ns"])
def test_durations_and_times_of_day_are_numbers_of_days(tmp_path, unit):
    stay = pl.Series([datetime.timedelta(hours=36), None], dtype=pl.Duration(unit))
    pl.DataFrame({"stay": stay, "at": [datetime.time(6), datetime.time(18)]}).write_parquet(tmp_path / "t.parquet")
    table = read(tmp_path / "t.parquet")
    assert cells(table) == {"stay": ["1.5", None], "at": ["0.25", "0.75"]}
    assert "numbers of days" in table.notes[0]
