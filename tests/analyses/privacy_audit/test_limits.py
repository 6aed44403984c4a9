"""What differential privacy guarantees, and between which bounds the attacks on a run lie."""

from __future__ import annotations

import pytest

from quorate.analyses.privacy_audit.limits import compute_bounds, noise_guarantee
from quorate.analyses.privacy_audit.run_views import load, record_views
from quorate.privacy.leakage.bounds import area_of_privacy, true_positive_rate_of_privacy
from quorate.runs.recipe.recipe import load as load_recipe
from tests.federated_runs import write_federated

FOUND = {"party": "another client", "target": "membership of a training sample", "measure": "AUC"}
NOISE = {"clip_norm": 0.5, "noise_multiplier": 6.0}


def recipe(folder, **privacy):
    return load_recipe(write_federated(folder, {"program": {"rounds": 2}, "privacy": privacy}))


def test_central_noise_protects_against_other_clients_but_not_the_server(tmp_path):
    found = noise_guarantee(recipe(tmp_path, **NOISE), {"epsilon": 0.4}, "another client")
    assert found.epsilon == 0.8
    assert found.limit(FOUND) == area_of_privacy(found.epsilon, found.delta)
    rate = found.limit(FOUND | {"measure": "TPR at 1 % FPR"})
    assert rate == true_positive_rate_of_privacy(found.epsilon, found.delta, 0.01)
    assert found.limit(FOUND | {"party": "server"}) is None
    assert found.limit(FOUND | {"target": "an image of a client"}) is None


def test_the_stronger_of_two_guarantees_counts(tmp_path):
    found = noise_guarantee(recipe(tmp_path, **NOISE), {"epsilon": 3.0, "example_epsilon": 1.0}, "another client")
    assert found.epsilon == 1
    assert found.parties == {"server", "another client"}
    assert noise_guarantee(recipe(tmp_path), {"rounds": 2}, "another client") is None


@pytest.mark.slow
@pytest.mark.parametrize("private", [True, False])
def test_the_attack_lies_between_the_bounds_that_hold(private, tmp_path):
    chosen = recipe(tmp_path, **(NOISE if private else {}))
    played = record_views(chosen, load(chosen, None), lambda done, of: None)
    noise = noise_guarantee(chosen, played.epsilon, played.model_reader)
    found = {each["name"]: each for each in compute_bounds(played, chosen, noise)}
    upper = [each for each in found.values() if each["kind"] == "upper bound"]
    assert len(upper) == 2 * private
    assert all(each["value"] < 1 and each["condition"] for each in upper)
    attack = found["loss threshold"]
    assert found["generalisation gap (Yeom et al.)"]["value"] <= attack["value"] + 1e-9
    assert all(attack["low"] <= each["value"] for each in upper)
