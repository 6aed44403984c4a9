from __future__ import annotations

import pytest

from tests.integrations.launch import require_cases_pass


@pytest.mark.processes
def test_the_cases_of_trainer_trl_and_accelerate_pass_on_two_processes(tmp_path):
    require_cases_pass("transformers_cases", tmp_path)
