"""The reported epsilon of whole runs against an empirical lower bound."""

import pytest

from quorate.core.errors import RecipeError
from quorate.federated import example_checks, private_mean, private_updates
from quorate.privacy.differential import example_level
from tests.privacy.differential.canaries import audit, lower_bound

pytest.importorskip("dp_accounting", reason="needs `pip install -e '.[differential-privacy]'`")

NOISE = {
    "central": (private_mean, "add_gaussian", 1),
    "tree": (private_mean, "add_tree_noise", 2),
    "local": (private_updates, "add_gaussian", 1),
    "distributed": (private_updates, "add_discrete_gaussian", 1),
    "dp-sgd": (example_level, "add_gaussian", 1),
}
"""The function that adds each kind of noise, and the place of the standard deviation among its arguments."""


@pytest.mark.parametrize(
    ("canaries", "delta", "expected"), [(100, 0.0, 0.702), (100, 1e-4, 0.699), (1000, 1e-4, 0.673)]
)
def test_the_bound_is_that_of_the_paper(canaries, delta, expected):
    """Its examples of 75 correct guesses of 100, at a confidence of 95 %."""
    assert lower_bound(canaries, 100, 75, delta) == pytest.approx(expected, abs=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("kind", NOISE)
def test_the_lower_bound_is_below_the_reported_epsilon(tmp_path, kind):
    found = audit(kind, tmp_path)
    assert found.lower_bound <= found.reported < 2.5


@pytest.mark.slow
@pytest.mark.parametrize("kind", NOISE)
def test_the_audit_catches_too_little_noise(tmp_path, monkeypatch, kind):
    module, name, place = NOISE[kind]
    add = getattr(module, name)
    monkeypatch.setattr(module, name, lambda *args: add(*args[:place], args[place] / 8, *args[place + 1 :]))
    found = audit(kind, tmp_path)
    assert found.lower_bound > found.reported


@pytest.mark.slow
def test_a_weighted_sampler_is_refused_and_the_audit_would_catch_it(tmp_path, monkeypatch):
    with pytest.raises(RecipeError, match="WeightedRandomSampler"):
        audit("weighted sampler", tmp_path)
    monkeypatch.setattr(example_checks, "_require_unique_examples", lambda training, batch: None)
    monkeypatch.setattr(private_updates, "_require_distinct", lambda shard: None)
    found = audit("weighted sampler", tmp_path)
    assert found.lower_bound > found.reported
