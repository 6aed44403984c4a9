"""Real processes with class weights and with padded texts; `pytest -s` shows their errors."""

from __future__ import annotations

import pytest

from tests.integrations.launch import require_cases_pass

pytestmark = [pytest.mark.processes, pytest.mark.integration]


@pytest.mark.slow
@pytest.mark.parametrize(("module", "ranks"), [("joined_cases", 3), ("joined_federation_cases", 1)])
def test_the_parties_gradient_is_that_of_the_joined_batch(tmp_path, module, ranks):
    require_cases_pass(module, tmp_path, package="loops.parties", ranks=ranks)
    print("", *(each for each in (tmp_path / "output.txt").read_text().splitlines() if "relative" in each), sep="\n")
