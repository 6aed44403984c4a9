from __future__ import annotations

from pathlib import Path

import pytest

from quorate.runs.recipe.readers import readers
from quorate.runs.recipe.recipe import parse
from tests.engines.federation_lab import RECIPE


@pytest.mark.parametrize(("fewest", "warned"), [(2, True), (3, False)])
def test_a_secure_sum_of_two_updates_is_said_to_reveal_one_to_the_other_client(fewest, warned):
    text = f'{RECIPE}[privacy]\nsecure_aggregation = "key_holders"\nmin_clients = {fewest}\n'
    recipe = parse(text.replace("quorum = 2", "quorum = 3"), "federation", Path())
    assert ("each can compute the other's update" in readers(recipe, 3)["other clients"]) == warned
