from __future__ import annotations

import pytest

from tests.integrations.launch import require_cases_pass


@pytest.mark.slow
@pytest.mark.processes
def test_bfloat16_weights_move_as_in_a_plain_float32_loop(tmp_path):
    require_cases_pass("rounding_cases", tmp_path, package="loops.group", ranks=3)
