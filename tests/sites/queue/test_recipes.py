"""Recipes of a queue are for all clients, also if some of them are away."""

from __future__ import annotations

import pytest

from quorate.sites.queue.recipes import load_queued_recipe

RECIPE = """
[task]
name = "digits"
[program]
name = "federated"
rounds = 2
{program}
[optimizer]
name = "sgd"
lr = 0.1
[privacy]
secure_aggregation = {protocol}
"""


@pytest.mark.parametrize(
    ("clients", "program", "protocol", "holders"),
    [
        (7, "", "true", 3),  # `min_clients` is 3
        (7, "cohort = 4", '"key_holders"', 4),
        (7, "cohort = 6", "true", None),
        (3, "", "true", None),
        (7, "", '{name = "key_holders", holders = 5}', 5),
    ],
)
def test_no_more_clients_hold_keys_than_a_training_needs_to_begin(tmp_path, clients, program, protocol, holders):
    path = tmp_path / "one.toml"
    path.write_text(RECIPE.format(program=program, protocol=protocol))
    found = load_queued_recipe(path, "one", clients).privacy.secure_aggregation
    assert (found["holders"] if isinstance(found, dict) else None) == holders


def test_the_auditors_of_a_training_are_not_among_its_clients(tmp_path):
    path, auditors = tmp_path / "one.toml", f'auditors = [{{name = "lab", key = "{"ab" * 32}"}}]'
    path.write_text(RECIPE.format(program="audits = 1", protocol="true") + auditors)
    recipe = load_queued_recipe(path, "one", 5)
    assert (recipe.workers, recipe.program.keywords["cohort"]) == (4, 4)
