"""Further header rows are no data, and new rows keep their places."""

import polars as pl
import pytest

from quorate.tasks.columns.tables import read_rows
from quorate.tasks.common.split_options import SplitOptions, use_split_options
from quorate.tasks.data.new_rows import find_key_column

BODY = "".join(f"{1000 + 7 * row},{20 + row % 9},{'yes' if row % 2 else 'no'}\n" for row in range(40))


def read(folder, text, **options):
    (folder / "t.csv").write_text(text)
    return read_rows(folder, "t.csv", **options)


@pytest.mark.parametrize("more", [",,Response", ",years,", "Id,Your age?,Do you smoke?\n{_id},{QID1},{QID2}"])
def test_further_header_rows_are_left_out(tmp_path, more):
    rows = read(tmp_path, f"id,age,smokes\n{more}\n{BODY}")
    assert len(rows) == 40
    assert [each.kind for each in rows.columns.values()] == ["key", "number", "category"]
    assert "further header row" in rows.notes[0]


@pytest.mark.parametrize("first", [",30,maybe", "7,,maybe", ",,yes", ",,YES"])
def test_unusual_first_row_stays_and_a_missing_id_leaves_a_key(tmp_path, first):
    rows = read(tmp_path, f"id,age,smokes\n{first}\n{BODY}")
    assert (len(rows), rows.columns["id"].kind) == (41, "key")


def test_run_of_0_5_keeps_its_second_header(tmp_path):
    with use_split_options(SplitOptions(before_0_6=True)):
        rows = read(tmp_path, f"id,age,smokes\n,,Response\n{BODY}")
    assert (len(rows), rows.columns["id"].kind) == (41, "number")


@pytest.mark.parametrize(
    ("text", "values", "keys"),
    [
        ("a,b\n,\n1,x\nNA,NA\n2,x\n,\n\n", [None, 1, None, 2, None], []),
        ("a,b\n,\n", [None], []),
        ('a\n\n1\n""\n\n2\n', [None, 1, None, None, 2], []),
        ("a,b\n1,x\n\n2,x\n", [1, 2], ["2", "4"]),
        ("a,b\n1,x\na,b\n2,x\n", [1, 2], ["2", "4"]),
        ("b,a\nGood,1\nAverage,2\nNew York,\n", [1, 2, None], []),
        ("id,a\nP1,1\n,\n,\nP2,2\n,\nTotal,3\n", [1, None, None, 2], ["P1", "", "", "P2"]),
    ],
)
def test_new_rows_keep_their_places(tmp_path, text, values, keys):
    rows = read(tmp_path, text, new_for=tmp_path, needed={"a": "number", "b": "category"})
    assert rows.columns["a"].values.to_list() == values
    assert find_key_column(rows.columns, ["a", "b"])[1] == keys


@pytest.mark.parametrize("name", ["t [1].parquet", pytest.param("t.xlsx", marks=pytest.mark.processes)])
def test_typed_files_keep_blank_rows(tmp_path, name):
    frame = pl.DataFrame({"a": [None, 1, None, 2], "b": [None, "x", None, "y"]})
    frame.head(2).write_parquet(tmp_path / "t 1.parquet")
    (frame.write_excel if name.endswith("xlsx") else frame.write_parquet)(tmp_path / name)
    assert read_rows(tmp_path, name, new_for=tmp_path).columns["a"].values.to_list() == [None, 1, None, 2]
