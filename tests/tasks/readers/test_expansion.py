import gzip
import struct

import numpy as np
import pytest

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks.columns.files import read
from quorate.tasks.readers.idx import read_idx
from quorate.tasks.readers.lines import read_lines
from quorate.tasks.readers.npz import read_npz


@pytest.fixture(autouse=True)
def _low_limit(monkeypatch):
    monkeypatch.setattr(limits, "FREE_EXPANSION", 10_000)


@pytest.mark.parametrize("reader", [read, lambda path: next(read_lines(path)), lambda path: read_idx(path, 1)])
def test_gzip_is_judged_by_all_its_members(tmp_path, reader):
    members = [struct.pack(">II", 0x801, 10**6 + 1), b"\n" * 10**6, b"1"]
    (tmp_path / "a.gz").write_bytes(b"".join(map(gzip.compress, members)))
    with pytest.raises(DataError, match="over 200 times its size"):
        reader(tmp_path / "a.gz")


def test_an_array_is_judged_by_its_header(tmp_path):
    np.savez_compressed(tmp_path / "a.npz", x=np.zeros(10**6, np.uint8))
    with pytest.raises(DataError, match="over 200 times its size"):
        read_npz(tmp_path / "a.npz", {"x": (None,)})


def test_ordinary_compression_is_accepted(tmp_path):
    (tmp_path / "a.gz").write_bytes(gzip.compress("".join(f"{row}\n" for row in range(10_000)).encode()))
    assert len(list(read_lines(tmp_path / "a.gz"))) == 10_000
