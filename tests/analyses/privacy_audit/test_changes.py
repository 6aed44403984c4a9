"""Changes against leaks: they can be typed into the recipe, and fit its other parts."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from quorate.analyses.privacy_audit.changes import propose_changes, to_toml, with_changes
from quorate.runs.run import load_recipe

LEAKS = {"server", "another client"}
MANY = [50] * 100


def changes(name, sizes=MANY, leaks=LEAKS):
    recipe = load_recipe(Path(name), None, None)
    chosen, refused = propose_changes(recipe, sizes, 0.47, leaks)
    return recipe, chosen, refused


def test_proposed_changes_are_valid_toml_and_apply_to_the_recipe():
    recipe, chosen, refused = changes("federated/fed_avg")
    typed = tomllib.loads(to_toml(chosen))
    assert typed == {
        "privacy": {
            "secure_aggregation": True,
            "clip_norm": 0.5,
            "noise_multiplier": 0.5,
            "noise": "distributed",
            "min_clients": 16,
        },
        "program": {"cohort": 20},
    }
    changed = with_changes(recipe, chosen)
    assert changed.privacy.secure_aggregation
    assert changed.program.keywords["cohort"] == 20
    assert refused == {}


@pytest.mark.integration
def test_small_clients_are_left_out_only_if_they_are_few():
    _, chosen, _ = changes("federated/fed_avg", [5, *MANY])
    assert tomllib.loads(to_toml(chosen))["program"]["require"] == {"samples": 20}
    _, chosen, _ = changes("federated/fed_avg", [5] * 50 + [50] * 50)
    assert "require" not in to_toml(chosen)


def test_nothing_changes_without_a_leak():
    assert changes("federated/fed_avg", leaks=set())[1:] == ([], {})


def test_what_the_recipe_rules_out_is_refused_with_the_reason():
    _, chosen, refused = changes("federated/scaffold")
    assert "noise_multiplier" not in to_toml(chosen)
    (why,) = [why for what, why in refused.items() if "noise_multiplier" in what]
    assert why


def test_workers_without_a_federation_get_larger_batches():
    _, chosen, _ = changes("first_run", leaks={"network"})
    assert tomllib.loads(to_toml(chosen)) == {"program": {"batch": 128}}


def test_split_learning_proposals_depend_on_the_possible_cuts():
    recipe = load_recipe(Path("split_learning"), None, None)
    facts = {"cuts": [[1, 0], [2, 0]], "layer": "1", "spread": 0.34}
    chosen, refused = propose_changes(recipe, MANY, 0.5, {"server", "client 0"}, facts)
    assert tomllib.loads(to_toml(chosen)) == {
        "distance_correlation": {"1": 1.0},
        "program": {"noise": 0.3},
    }
    assert list(refused) == ["[program] last = 1"]
    facts["cuts"] += [[2, 1], [3, 0], [4, 1]]
    (labels, cut, *_), refused = propose_changes(recipe, MANY, 0.5, {"server"}, facts)
    assert (labels.text, cut.text) == ("[program] last = 1", "[program] cut = 4")
    assert refused == {}
    assert propose_changes(recipe, MANY, 0.5, {"malicious server"}, facts) == ([], {})
