"""Arguments that work together, on real processes; `pytest -s` shows their differences from plain loops."""

from __future__ import annotations

import pytest

from tests.integrations.launch import require_cases_pass

pytestmark = pytest.mark.processes


@pytest.mark.promise
@pytest.mark.parametrize(
    ("package", "module", "ranks"), [("loops.federation", "sharing_cases", 1), ("integrations", "party_cases", 2)]
)
def test_combinations_agree_with_a_plain_loop(tmp_path, package, module, ranks):
    require_cases_pass(module, tmp_path, package=package, ranks=ranks)
    print("", *(each for each in (tmp_path / "output.txt").read_text().splitlines() if "difference" in each), sep="\n")


def test_the_manual_shows_which_arguments_work_together(tmp_path):
    require_cases_pass("argument_cases", tmp_path, package="loops", ranks=3)
