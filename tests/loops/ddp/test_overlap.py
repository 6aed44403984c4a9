from __future__ import annotations

import pytest

from quorate.engines.processes.one_machine import VARIABLE
from tests.forked import as_torchrun


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("shared", ["0", "1"])
def test_overlap_the_ddp_hook_and_distributed_loops_have_ddps_bits(tmp_path, shared):
    # The assertions are in overlap_program.py, which both ranks run; one start of two processes serves all.
    printed = as_torchrun("tests.engines.processes.overlap_program", 2, tmp_path, **{VARIABLE: shared})
    assert printed.count("passed") == 2


@pytest.mark.slow
@pytest.mark.processes
def test_kernels_that_read_gradients_in_place_change_no_bit(tmp_path):
    pytest.importorskip("numba", reason="needs `pip install -e '.[kernels]'`")
    assert as_torchrun("tests.loops.group.kernel_program", 3, tmp_path).count("passed") == 3
