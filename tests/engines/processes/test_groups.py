from __future__ import annotations

import json

import pytest

from tests.engines.processes.group_program import EXPERIMENTS
from tests.forked import ranks

SIZE = 5
pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    """The results of group_program.py on each of five ranks."""
    folder = tmp_path_factory.mktemp("group_program")
    ranks("tests.engines.processes.group_program", [(rank, SIZE, folder / "store", folder) for rank in range(SIZE)])
    return [json.loads((folder / f"results-{rank}.json").read_text()) for rank in range(SIZE)]


@pytest.mark.slow
@pytest.mark.parametrize("experiment", [each.__name__ for each in EXPERIMENTS])
def test_group_operations_pass_on_real_workers(experiment, results):
    assert [each[experiment] for each in results] == ["passed"] * SIZE


def test_all_connections_of_groups_end_with_the_node(results):
    assert [each["threads"] for each in results] == [[]] * SIZE
    assert max(each["seconds"] for each in results) < 20
