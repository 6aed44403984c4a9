"""A partition can have a seed of its own."""

from __future__ import annotations

from dataclasses import replace

import pytest

from quorate.core.errors import RecipeError
from quorate.runs.recipe.given import build_recipe

DIRICHLET = {"name": "dirichlet", "alpha": 0.5}


def shards(of_run, **more):
    recipe = replace(build_recipe("first_run", {"partition": DIRICHLET | more}), seed=of_run)
    return [shard.tolist() for shard in recipe.training(4, None).shards]


@pytest.mark.integration
def test_runs_with_other_seeds_have_the_partition_of_its_seed():
    assert shards(1) != shards(2)
    assert shards(1, seed=5) == shards(2, seed=5) == shards(5)


def test_a_seed_is_a_number():
    with pytest.raises(RecipeError, match=r"\[partition\] `seed`"):
        build_recipe("first_run", {"partition": DIRICHLET | {"seed": "x"}})
