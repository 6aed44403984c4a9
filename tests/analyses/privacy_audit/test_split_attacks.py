"""Audits of split learning find what its server can read, although NoPeek is on, and what else the command prints."""

from __future__ import annotations

from statistics import fmean

import pytest

from quorate.analyses.privacy_audit import comparison, split_attacks
from quorate.analyses.privacy_audit.run_views import load, record_views
from tests.analyses.privacy_audit.split_runs import TASKS, played, recipe_of


@pytest.fixture
def fast(monkeypatch):
    """Attacks of few steps."""
    monkeypatch.setattr(split_attacks, "_SURROGATE", 60)
    monkeypatch.setattr(split_attacks, "_SEARCH", 20)
    monkeypatch.setattr(split_attacks, "_EPOCHS", 20)


def by_target(found):
    """Return the mean gain over guessing by party, target and attack."""
    groups = {}
    for each in found:
        groups.setdefault((each.party, each.target, each.attack), []).append(each.value - each.chance)
    return {name: fmean(gains) for name, gains in groups.items()}


@pytest.mark.slow
def test_server_recovers_the_first_batch_and_eavesdropper_the_last_batches(fast):
    _, found = played(f"{TASKS}:deep_digits", steps=40, last=1)
    gains = by_target(split_attacks.attack_activations(found, lambda share: None))
    assert gains["server", "an image of the first batch", "decoder"] > 3
    assert gains["network", "an image of the last batches", "decoder"] > 3
    assert gains["server", "labels of the first batch", "derivative of each label"] > 80


@pytest.mark.slow
def test_noise_hides_images_from_a_server_that_follows_the_protocol(fast):
    _, found = played(steps=4, noise=1.0)
    gains = by_target(split_attacks.attack_activations(found, lambda share: None))
    assert gains["server", "an image of the first batch", "decoder"] < 1


@pytest.mark.slow
def test_a_malicious_server_reads_images_in_spite_of_nopeek(fast, monkeypatch):
    monkeypatch.setattr(split_attacks, "_REHEARSED", 40)
    recipe = recipe_of("digits", steps=150)
    assert recipe.distance_correlation.weights
    found = record_views(recipe, load(recipe, None), lambda done, of: None)
    shares = []
    (gain,) = by_target(split_attacks.attack_by_hijacking(found, shares.append)).values()
    assert gain > 2
    assert shares == sorted(shares)
    assert shares[-1] <= 1


@pytest.mark.slow
def test_an_audit_says_whether_nopeek_has_stopped_a_malicious_server(fast, tmp_path, monkeypatch):
    monkeypatch.setattr(split_attacks, "_HIJACKED", 20)
    monkeypatch.setattr(split_attacks, "_REHEARSED", 10)
    monkeypatch.setattr("quorate.analyses.privacy_audit.attacks._SHADOWS", 0)
    subject = comparison.Subject(recipe_of("digits", steps=20))
    found = comparison.run(subject, tmp_path, False, lambda share: None)
    assert any("NoPeek's loss" in note and "malicious server" in note for note in found.notes)
    assert any("client 0 holds the clients' layers" in note for note in found.notes)
    assert "[program]" in found.advice
    assert {"bounds", "findings", "advice"} <= found.as_json().keys()
    assert "split" not in found.as_json()
