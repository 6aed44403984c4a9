from __future__ import annotations

import pytest

from tests.integrations.launch import require_cases_pass


@pytest.mark.processes
def test_the_cases_of_the_strategy_pass_on_two_processes(tmp_path):
    require_cases_pass("lightning_cases", tmp_path)
