"""Forecasts of federations take no longer than they have to."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.federated import client
from quorate.privacy.differential.budget import BudgetSpent
from quorate.runs.federation.checks.forecast import forecast_federation
from quorate.runs.recipe.recipe import resolve


@pytest.mark.slow
def test_whether_examples_can_afford_a_run_is_known_without_dp_sgd(monkeypatch):
    def forecast(limit):
        privacy = {"example_clip_norm": 1.0, "example_noise_multiplier": 0.5, "max_epsilon": limit}
        tables = {"workers": 3, "task": {"name": "digits"}, "optimizer": {"name": "sgd", "lr": 0.1}, "privacy": privacy}
        recipe = resolve(tables | {"program": {"name": "federated", "rounds": 2, "cohort": 3}}, "made", Path())
        return forecast_federation(recipe, 3, recipe.training(3, None))

    monkeypatch.setattr(client, "train_privately", None)
    assert forecast(50.0).seconds > 0
    with pytest.raises(BudgetSpent, match="each of its examples"):
        forecast(0.5)
