"""`prepare_columns` with real processes."""

from __future__ import annotations

import pytest

from tests.integrations.launch import require_cases_pass

pytestmark = [pytest.mark.processes, pytest.mark.integration]


def test_parties_prepare_in_a_process_group(tmp_path):
    require_cases_pass("group_cases", tmp_path, package="loops.columns", ranks=3)


@pytest.mark.slow
def test_parties_prepare_through_a_server(tmp_path):
    require_cases_pass("federation_cases", tmp_path, package="loops.columns", ranks=1)
