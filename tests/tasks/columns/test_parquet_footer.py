import io
from pathlib import Path

import polars as pl
import pytest

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.columns.files import read
from quorate.tasks.columns.parquet_footer import read_sizes


def parquet(frame, **options):
    frame.write_parquet(file := io.BytesIO(), **options)
    return file.getvalue()


def test_the_sizes_are_those_of_all_groups_of_rows():
    frame = pl.DataFrame({"text": [f"{row}{'x' * 10_000}" for row in range(20)], "list": [[1.5]] * 20})
    content = parquet(frame, row_group_size=1)
    sizes = read_sizes(Path("a.parquet"), io.BytesIO(content))
    assert sizes.rows == 20
    assert 200_000 < sizes.decompressed < len(parquet(frame, row_group_size=1, compression="uncompressed"))


def test_a_damaged_footer_is_read_or_refused():
    content, refused = parquet(pl.DataFrame({"a": [1, 2]})), 0
    for place in range(len(content)):
        try:
            read_sizes(Path("a.parquet"), io.BytesIO(content[:place] + b"\xff" + content[place + 1 :]))
        except DataError:
            refused += 1
    assert refused > 8


def test_a_deep_schema_is_refused():
    footer = b"\x29\xfc\xc8\x01" + b"\x55\x02\x00" * 200 + b"\x00"  # 200 elements, each with one child
    content = b"PAR1" + footer + len(footer).to_bytes(4, "little") + b"PAR1"
    with pytest.raises(DataError, match="more than 100 levels"):
        read_sizes(Path("a.parquet"), io.BytesIO(content))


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
