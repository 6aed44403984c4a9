from itertools import product

import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.columns.files import read


def test_the_sizes_are_those_of_all_groups_of_rows(tmp_path, monkeypatch):
    frame = pl.DataFrame({"text": [f"{row}{'x' * 10**6}" for row in range(20)]})
    frame.write_parquet(tmp_path / "a.parquet", row_group_size=1, statistics=False)
    monkeypatch.setattr(limits, "FREE_EXPANSION", 10**7)
    monkeypatch.delattr(pl, "read_parquet")  # the refusal comes before any cell is read
    with pytest.raises(DataError, match=r"to 20(\.0)? MB or more"):
        read(tmp_path / "a.parquet")


def test_a_damaged_footer_is_read_or_refused(tmp_path):
    pq.write_table(pa.table({"a": [1, 2]}), tmp_path / "a.parquet", store_schema=False)
    content = (tmp_path / "a.parquet").read_bytes()
    start = len(content) - 8 - int.from_bytes(content[-8:-4], "little")
    refused = 0
    for place, byte in product(range(start, len(content)), [b"\xff", b"\0"]):
        (tmp_path / "a.parquet").write_bytes(content[:place] + byte + content[place + 1 :])
        try:
            read(tmp_path / "a.parquet")
        except DataError:
            refused += 1
    assert refused > 8


def test_a_deep_schema_is_refused(tmp_path):
    deep = pa.int8()
    for _ in range(limits.NESTING):
        deep = pa.struct([("a", deep)])
    pq.write_table(pa.table({"x": pa.array([None], deep)}), tmp_path / "a.parquet", store_schema=False)
    with pytest.raises(DataError, match=f"too deeply nested.*{limits.NESTING}"):
        read(tmp_path / "a.parquet")


@pytest.mark.parametrize(
    ("columns", "limit", "value", "says"),
    [
        ({"a": [1.5] * 10**4}, "machine_memory", lambda: 10**5, "10,000 rows of 1 columns would take at least 480 kB"),
        ({"a": ["x" * 10**4] * 100}, "machine_memory", lambda: 10**5, "100 rows of 1 columns would take at least 1"),
        ({"a": pl.Series(["x" * 10**4] * 100, dtype=pl.Categorical)}, "machine_memory", lambda: 10**5, "at least 1"),
        ({"a": ["x" * 10**6]}, "FREE_EXPANSION", 1000, "over 200 times its size"),
        ({"a": [1], "b": [1], "c": [1]}, "COLUMNS", 2, "has 3 columns or more; a table may have 2"),
    ],
)
def test_a_file_beyond_a_limit_is_refused(tmp_path, monkeypatch, columns, limit, value, says):
    pl.DataFrame(columns).write_parquet(tmp_path / "a.parquet", statistics=False)
    monkeypatch.setattr(limits, limit, value)
    with pytest.raises(DataError, match=says):
        read(tmp_path / "a.parquet")


def test_nested_and_binary_columns_are_empty(tmp_path):
    pl.DataFrame({"list": [[1], [2]], "^a.*$": [3, 4], "bytes": [b"x", b"y"]}).write_parquet(tmp_path / "a.parquet")
    found = {name: each.as_text().to_list() for name, each in read(tmp_path / "a.parquet").columns.items()}
    assert list(found.items()) == [("list", [None, None]), ("^a.*$", ["3", "4"]), ("bytes", [None, None])]
