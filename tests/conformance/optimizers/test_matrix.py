from __future__ import annotations

import pytest

from tests.integrations.launch import require_cases_pass


@pytest.mark.slow
@pytest.mark.processes
def test_each_behaviour_of_an_optimizer_reaches_the_result_of_the_pooled_data(tmp_path):
    require_cases_pass("own_cases", tmp_path, package="conformance.optimizers")
