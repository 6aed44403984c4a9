from __future__ import annotations

import pytest

from tests.integrations.launch import require_cases_pass


@pytest.mark.slow
@pytest.mark.processes
def test_a_rate_on_a_gpu_makes_no_streaming_step_wait(tmp_path):
    require_cases_pass("rate_cases", tmp_path, package="gpu")
