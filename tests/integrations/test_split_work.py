from __future__ import annotations

import pytest

from tests.integrations.launch import require_cases_pass


@pytest.mark.promise
@pytest.mark.processes
@pytest.mark.parametrize(("module", "ranks"), [("split_cases", 2), ("split_federation_cases", 1)])
def test_frameworks_have_the_schedule_of_one_machine_in_fewer_steps(tmp_path, module, ranks):
    require_cases_pass(module, tmp_path, ranks=ranks)
