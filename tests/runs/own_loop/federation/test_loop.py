from __future__ import annotations

import pytest

from tests.integrations.launch import require_cases_pass


@pytest.mark.processes
@pytest.mark.parametrize("module", ["loop_cases", "framework_cases"])
def test_scripts_train_as_workers_of_a_federation(tmp_path, module):
    require_cases_pass(module, tmp_path, package="runs.own_loop.federation", ranks=1)
