from __future__ import annotations

import pytest

from tests.forked import as_torchrun


@pytest.mark.processes
def test_all_workers_measure_and_choose_the_same(tmp_path):
    # The assertions are in tuning_program.py, which both ranks run; one start of two processes serves all.
    assert as_torchrun("tests.engines.processes.tuning_program", 2, tmp_path).count("passed") == 2
