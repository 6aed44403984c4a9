"""What a recipe asks for reaches its program, whatever runs it."""

from __future__ import annotations

import re

import pytest

from quorate.analyses import attack_matrix
from quorate.analyses.privacy_audit.run_views import load as load_audited
from quorate.analyses.privacy_audit.run_views import record_views
from quorate.core.errors import RunError
from quorate.core.jsonl import read_lines
from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import load
from tests.commands import write_recipe

pytestmark = pytest.mark.usefixtures("without_reports")
ADAPTIVE = {"codec": [{"name": "adaptive", "candidates": ["identity", "int8"]}]}
CRASH = [{"kind": "crash", "ranks": [3], "at": "50 ms"}]


@pytest.mark.integration
def test_attack_matrix_uses_the_codec_chosen_by_adaptive(tmp_path):
    recipe = load(write_recipe(tmp_path, ADAPTIVE | {"program": {"name": "synchronous_sgd", "steps": 10}}))
    trained = runs.simulate(recipe, recipe.workers, tmp_path / "run")
    found = attack_matrix.simulate_cell(recipe, None)
    assert "stopped" not in found
    assert found["accuracy"] == pytest.approx(trained["accuracy"], abs=0.05)


@pytest.mark.integration
def test_an_audit_reads_messages_of_the_codec_that_adaptive_has_chosen(tmp_path):
    recipe = load(write_recipe(tmp_path, ADAPTIVE | {"program": {"name": "synchronous_sgd", "steps": 2}}))
    views = record_views(recipe, load_audited(recipe, None), lambda done, steps: None)
    assert len(views.network[0].updates) == recipe.workers


@pytest.mark.integration
def test_outlier_scores_are_recorded_when_members_change(tmp_path):
    changes = {
        "workers": 5,
        "program": {"name": "synchronous_sgd", "steps": 20},
        "aggregator": {"name": "trimmed_mean", "f": 1},
        "cluster": {"seconds_per_sample": "100 us", "event": CRASH},
        "record": {"metrics": 5},
    }
    recipe = load(write_recipe(tmp_path, changes))
    runs.simulate(recipe, 5, tmp_path / "run")
    lines = read_lines(tmp_path / "run" / "suspects.jsonl")
    assert [line["step"] for line in lines] == [5, 10, 15, 20]
    assert all(len(line["scores"]) >= 4 for line in lines)


@pytest.mark.integration
def test_a_federation_records_the_distribution_of_its_aggregated_updates(tmp_path):
    changes = {"program": {"name": "federated", "rounds": 4, "cohort": 3}, "record": {"histogram": 2}}
    recipe = load(write_recipe(tmp_path, changes, "federated/fed_avg"))
    runs.simulate(recipe, recipe.workers, tmp_path / "run")
    lines = read_lines(tmp_path / "run" / "histogram.jsonl")
    assert [line["step"] for line in lines] == [2, 4]
    assert all(line["entries"] == lines[0]["entries"] > 0 for line in lines)


@pytest.mark.integration
def test_a_run_that_too_many_attackers_have_ruined_names_them(tmp_path):
    changes = {"program": {"name": "synchronous_sgd", "steps": 2}, "aggregator": {"name": "trimmed_mean", "f": 1}}
    cause = "2 Byzantine workers attack, and `trimmed_mean` withstands 1"
    attack = {"attack": {"name": "reversed_gradient", "magnitude": 1e30}, "adversary": {"f": 2}}
    recipe = load(write_recipe(tmp_path, attack | changes))
    with pytest.raises(RunError, match=f"not finite.*: {re.escape(cause)}\nhint: a smaller `f`"):
        runs.simulate(recipe, recipe.workers, tmp_path / "run")
    assert run_folder.read(tmp_path / "run")["error"].endswith(cause)
