from __future__ import annotations

import pytest

from quorate.analyses.part_store import PartStore
from quorate.core.files import WriteError


def test_store_loads_the_latest_entry_of_each_part_for_its_key(tmp_path):
    path = tmp_path / "new" / "parts.jsonl"
    PartStore(path, "part", key="a").add({"part": "x", "found": 1})
    PartStore(path, "part", key="b").add({"part": "y", "found": 2})
    with path.open("a") as file:
        file.write('{"key": "a", "pa')
    store = PartStore(path, "part", key="a")
    store.add({"part": "x", "found": [3]})
    assert store.lines == PartStore(path, "part", key="a").lines == {"x": {"key": "a", "part": "x", "found": [3]}}
    assert path.read_text().splitlines()[2:] == ['{"key": "a", "part": "x", "found": [3]}']


def test_a_file_that_cannot_be_written_is_named(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(WriteError, match=r"parts\.jsonl` can't be written"):
        PartStore(tmp_path / "file" / "parts.jsonl", "part").add({"part": "x"})
