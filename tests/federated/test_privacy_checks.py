"""What can't be protected is refused, and each hint works as it is typed."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.core.errors import RecipeError
from quorate.runs.recipe.recipe import parse


def plan(secure, clients=3, more=""):
    text = f"""workers = {clients}
[task]
name = "digits"
[program]
name = "federated"
rounds = 3
cohort = {clients}
[optimizer]
name = "sgd"
lr = 0.1
[privacy]
{secure}
{more}
"""
    return parse(text, "recipe", Path()).plan(clients)


@pytest.mark.parametrize("clients", [3, 4, 5, 40])
@pytest.mark.parametrize("name", ["key_holders", "pairwise", "homomorphic"])
def test_the_defaults_fit_any_number_of_clients(name, clients):
    plan(f'secure_aggregation = "{name}"', clients)


@pytest.mark.parametrize(
    ("table", "clients"),
    [
        ('name = "homomorphic", holders = 5', 3),
        ('name = "homomorphic", holders = 5, threshold = 5', 3),
        ('name = "homomorphic", threshold = 1', 3),
        ('name = "homomorphic", holders = 9, library = "openfhe"', 12),
        ('name = "homomorphic", holders = 65', 70),
        ('name = "key_holders", holders = 5', 3),
        ('name = "key_holders", holders = [0, 3]', 3),
        ('name = "key_holders", threshold = 1', 4),
        ('name = "key_holders", holders = 30, threshold = 16', 40),
        ('name = "pairwise", neighbors = 3', 9),
        ('name = "pairwise", threshold = 1', 9),
    ],
)
def test_a_hint_works_as_it_is_typed(table, clients):
    with pytest.raises(RecipeError) as refused:
        plan(f"secure_aggregation = {{{table}}}", clients)
    typed, _, place = refused.value.hint.rpartition(" in ")
    assert place == "[privacy]"
    plan(typed, clients)
