"""What noise does to a model, in words, against the lengths of sums that are drawn."""

from __future__ import annotations

import math
import re
from pathlib import Path

import pytest
import torch

from quorate.core.log import Notice, Problem
from quorate.runs.federation.checks.noise_in_model import effects_of_noise
from quorate.runs.recipe.recipe import resolve

D = 4_810  # parameters of the task `digits`


def effect(workers, privacy, optimizer="adam", hidden=64, **program):
    tables = {"workers": workers, "task": {"name": "digits", "hidden": hidden}, "privacy": privacy}
    tables |= {"program": {"name": "federated", "rounds": 10, "cohort": workers} | program}
    tables |= {"optimizer": {"name": optimizer, "lr": 0.1}}
    recipe = resolve(tables, "made", Path())
    (found,) = effects_of_noise(recipe, recipe.training(workers, None))
    return found


def ratio(text):
    return float(re.search(r"its norm is ([\d.,]+) times", text)[1].replace(",", ""))


def test_reported_noise_ratio_matches_sampled_noise():
    clients, rounds = 50, 10
    noise = sum(torch.randn(D, generator=torch.Generator().manual_seed(seed)) / clients for seed in range(rounds))
    text = effect(clients, {"clip_norm": 0.3, "noise_multiplier": 2.0})
    assert ratio(text) == pytest.approx(2.0 * float(noise.norm()) / rounds, rel=0.05)
    assert text.startswith("noise blurs what clients learn")


def test_client_level_privacy_with_three_clients_suggests_dp_sgd():
    text = effect(3, {"clip_norm": 1.0, "noise_multiplier": 1.0}, hidden=1500)
    assert isinstance(text, Problem)
    assert "No setting changes that with 3 clients" in text
    assert "`example_clip_norm = 1.0`" in text


def test_suggested_noise_and_client_count_remove_the_notice():
    text = effect(60, {"clip_norm": 1.0, "noise_multiplier": 30.0})
    assert isinstance(text, Notice)
    less, epsilon, clients = re.search(
        r"multiplier = ([\d.]+)`, with an epsilon of ([\d.]+), or about (\d+)", text
    ).groups()
    assert not isinstance(effect(60, {"clip_norm": 1.0, "noise_multiplier": 0.9 * float(less)}), Notice | Problem)
    assert float(epsilon) < 10
    assert not isinstance(effect(int(clients), {"clip_norm": 1.0, "noise_multiplier": 30.0}), Notice | Problem)


def test_clients_with_few_examples_are_told_how_many_they_need():
    privacy = {"example_clip_norm": 1.0, "example_noise_multiplier": 1.0}
    assert "is small compared with what is learned from the examples" in effect(3, privacy, batch=50)
    text = effect(3, privacy, batch=2, hidden=1500, rounds=1)
    assert ratio(text) == pytest.approx(math.sqrt(112_510) / (2 * math.sqrt(3 * 240)), rel=0.05)
    assert re.search(r"about [\d,]+ examples per client, in batches of \d+", text)
