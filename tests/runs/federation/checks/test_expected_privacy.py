"""Forecasts of epsilon against their definitions."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from quorate.privacy.differential.accounting import Release, epsilon
from quorate.privacy.differential.ledger import Charge, Ledger
from quorate.runs.federation.checks.expected_privacy import (
    describe_client_epsilon,
    describe_example_epsilon,
    expected_epsilon,
    most_rounds,
)
from quorate.runs.recipe.recipe import resolve


def recipe(folder=Path(), workers=100, program=None, **privacy):
    program = {"name": "federated", "rounds": 10, "cohort": 20} | (program or {})
    tables = {"workers": workers, "task": {"name": "digits"}, "program": program}
    tables |= {
        "optimizer": {"name": "sgd", "lr": 0.1},
        "privacy": {"clip_norm": 0.3, "noise_multiplier": 5.0} | privacy,
    }
    return resolve(tables, "made", folder)


def test_a_client_rarely_takes_part_more_often_than_is_forecast():
    most, generator = most_rounds(recipe()), torch.Generator().manual_seed(0)
    drawn = torch.rand(500, 10, 100, generator=generator).argsort(-1) < 20  # runs, rounds, clients
    found = drawn.sum(1).max(-1).values
    assert (found <= most).double().mean() >= 0.95
    assert (found <= most - 2).double().mean() < 0.95
    assert most_rounds(recipe(program={"cohort": 100})) == 10


def test_epsilon_is_that_of_the_client_that_takes_part_most():
    chosen = recipe(noise="local", max_epsilon=1.3)
    assert expected_epsilon(chosen) == pytest.approx(epsilon({Release(5.0): 7}, 1e-5))
    text = describe_client_epsilon(chosen)
    assert text.startswith(
        "at most 2.12 after all rounds for a client that takes part in 7 of them, delta = 1e-05: reasonable"
    )
    assert text.endswith("; `max_epsilon` = 1.3 ends the run after about 2 of 10 rounds")


def test_what_the_ledger_has_spent_before_counts(tmp_path):
    chosen = recipe(tmp_path, noise="local", ledger="privacy.jsonl", program={"cohort": 100})
    first = epsilon({Release(5.0): 10}, 1e-5)
    assert describe_client_epsilon(chosen).startswith(f"{first:.3g} after all rounds, delta")
    assert not list(tmp_path.iterdir())
    with Ledger(tmp_path / "privacy.jsonl") as ledger:
        ledger.begin("earlier", ["3", "4"])
        ledger.charge("earlier", 0, 0, [Charge(Release(1.0), ("3",))])
        expected = epsilon({Release(5.0): 10, Release(1.0): 1}, 1e-5)
        assert describe_client_epsilon(chosen).startswith(
            f"{expected:.3g} after all rounds with earlier runs in the ledger"
        )


@pytest.mark.slow
def test_correlated_noise_and_noise_on_examples_have_an_upper_bound():
    assert expected_epsilon(recipe(noise="tree")) > expected_epsilon(recipe(noise="local"))
    chosen = recipe(noise_multiplier=0.0, example_clip_norm=1.0, example_noise_multiplier=1.0)
    text = describe_example_epsilon(chosen, chosen.training(chosen.workers, None))
    assert text.startswith("at most 16.9 after all rounds, delta = 1e-05: next to no protection")
