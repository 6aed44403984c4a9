"""Frameworks divide their accumulation among the workers."""

from __future__ import annotations

import pytest

from tests.integrations.launch import require_cases_pass


@pytest.mark.slow
@pytest.mark.processes
def test_on_three_processes(tmp_path):
    for package in ("lightning", "transformers", "accelerate"):
        pytest.importorskip(package)
    require_cases_pass("division_cases", tmp_path, ranks=3)
