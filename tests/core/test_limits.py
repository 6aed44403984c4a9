import resource
from pathlib import Path

import pytest

from quorate.core import limits
from quorate.core.errors import DataError


def test_the_lowest_of_machine_container_and_ulimit_is_the_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "_CGROUPS", [tmp_path / "memory.max"])
    (tmp_path / "memory.max").write_text("max\n")
    assert limits.machine_memory() > 10**8
    (tmp_path / "memory.max").write_text("5000\n")
    assert limits.machine_memory() == 5000
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (4000 if kind == resource.RLIMIT_AS else -1, -1))
    assert limits.machine_memory() == 4000
    limits.require_memory("it", 4000)
    with pytest.raises(DataError, match=r"it would take at least 5.* kB of memory, and this machine allows 4.* kB"):
        limits.require_memory("it", 5000)


@pytest.mark.parametrize(("compressed", "most"), [(10, 256 * 2**20), (10**7, 2 * 10**9)])
def test_a_file_may_expand_to_a_fixed_size_or_by_a_ratio(compressed, most):
    limits.require_expansion(Path("a.gz"), most, compressed)
    with pytest.raises(DataError, match="over 200 times its size"):
        limits.require_expansion(Path("a.gz"), most + 1, compressed)
