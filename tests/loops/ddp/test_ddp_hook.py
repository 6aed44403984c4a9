from __future__ import annotations

import pytest

import quorate
from quorate.loops.ddp import ddp_hook as module
from tests.forked import as_torchrun


@pytest.mark.slow
@pytest.mark.processes
def test_gradients_compressed_by_overlap_and_by_the_ddp_hook(tmp_path):
    # The assertions are in compressed_program.py, which both ranks run; one start of two processes serves all.
    assert as_torchrun("tests.engines.processes.compressed_program", 2, tmp_path).count("passed") == 2


def test_the_package_offers_the_hook():
    assert quorate.ddp_hook is module.ddp_hook
    with pytest.raises(AttributeError, match="has no attribute `ddp_hok`"):
        _ = quorate.ddp_hok
