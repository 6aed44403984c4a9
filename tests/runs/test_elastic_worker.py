from __future__ import annotations

import pytest

from quorate.core.errors import RecipeError, RunError
from quorate.runs.elastic_worker import ElasticMember, require_elastic
from quorate.runs.recipe.recipe import load
from tests.commands import write_recipe


def test_a_synchronous_recipe_can_be_run_elastically(tmp_path):
    require_elastic(load(write_recipe(tmp_path)), 4)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"partition": {"name": "by_size"}}, "which the partition `by_size` does not allow"),
        ({"processes": {"device": "cuda"}}, "an elastic run supports only the CPU, because it uses gloo"),
    ],
)
def test_an_unsupported_recipe_is_refused_before_workers_start(tmp_path, changes, message):
    with pytest.raises(RecipeError, match=message):
        require_elastic(load(write_recipe(tmp_path, changes)), 4)


@pytest.mark.torchft
def test_an_invalid_description_of_the_run_is_refused():
    coordinator = pytest.importorskip("quorate.engines.elastic.membership").Coordinator("127.0.0.1", 1)
    try:
        coordinator.store.set("run", '{"folder": 3}')
        with pytest.raises(RunError, match=f"{coordinator.address} sent an invalid description of its run"):
            ElasticMember(coordinator.address)
    finally:
        coordinator.close()
