from __future__ import annotations

import pytest

from tests.forked import as_torchrun


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(("size", "shares_memory"), [(2, "1"), (3, "0")])
def test_loops_with_many_buckets_equal_plain_pytorch(size, shares_memory, tmp_path):
    output = as_torchrun("tests.loops.group.buckets_program", size, tmp_path, QUORATE_SHARED_MEMORY=shares_memory)
    assert output.count("passed") == size
