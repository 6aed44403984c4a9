"""Whole runs with differential privacy."""

import json
import math
import os
import re

import pytest
import torch
from safetensors.torch import load_file

from quorate.core.errors import RunError
from quorate.core.settings import PrivacySettings
from quorate.privacy import Privacy
from quorate.privacy.differential.accounting import Release, epsilon
from quorate.privacy.differential.ledger import Charge, Ledger
from quorate.runs import run_folder
from quorate.runs.privacy_ledger import with_budget
from quorate.runs.recipe.recipe import load
from quorate.runs.result import summary
from quorate.runs.run import resume, simulate
from tests.commands import output_of, result
from tests.federated_runs import write_federated

pytest.importorskip("dp_accounting", reason="needs `pip install -e '.[differential-privacy]'`")

POISSON = {"selection": {"name": "poisson"}, "privacy": {"clip_norm": 1.0, "noise_multiplier": 3.0}}
SHORT = {"program": {"rounds": 4}, "comparison": {"clients": 0}, "record": {"evaluate": 2, "checkpoint": 2}}
RELEASE = Release(3.0, "poisson", 4, 12)


def run(tmp_path, name, changes):
    recipe = load(write_federated(tmp_path, {**SHORT, **changes}))
    return simulate(recipe, 12, tmp_path / name)


@pytest.mark.slow
def test_epsilon_is_recorded_and_one_seed_gives_one_result(tmp_path):
    first, second = (run(tmp_path, name, POISSON) for name in "ab")
    assert first["metrics"]["epsilon"] == pytest.approx(epsilon({RELEASE: 4}, 1e-5))
    assert first["parameters_sha256"] == second["parameters_sha256"]
    lines = [json.loads(line) for line in (tmp_path / "a" / "metrics.jsonl").read_text().splitlines()]
    assert [line["step"] for line in lines if "epsilon" in line] == [2, 4]


@pytest.mark.promise
def test_runs_on_one_ledger_add_up(tmp_path):
    privacy = {**POISSON["privacy"], "ledger": "shared.jsonl"}
    for number, name in enumerate("ab", 1):
        done = run(tmp_path, name, {**POISSON, "privacy": privacy})
        assert done["metrics"]["epsilon"] == pytest.approx(epsilon({RELEASE: 4 * number}, 1e-5))


@pytest.mark.promise
@pytest.mark.usefixtures("reports")
def test_a_run_finishes_before_max_epsilon_and_can_continue_with_a_larger_one(tmp_path):
    limit = epsilon({RELEASE: 3}, 1e-5) + 1e-3
    privacy = {**POISSON["privacy"], "max_epsilon": limit}
    ended = run(tmp_path, "a", {**POISSON, "privacy": privacy, "record": {"evaluate": 2, "checkpoint": 0}})
    assert ended["steps"] == 3
    assert ended["metrics"]["epsilon"] <= limit
    assert ended["parameters_sha256"] == run(tmp_path, "c", {**POISSON, "program": {"rounds": 3}})["parameters_sha256"]
    facts = run_folder.read(tmp_path / "a")
    assert re.match(r"client `0` has spent epsilon = .* and round 4 would take it to", facts["ended_early"])
    assert f"quorate resume {tmp_path / 'a'}" in "\n".join(summary(ended, facts))
    assert "ended early: client <code>0</code>" in (tmp_path / "a" / "report.html").read_text()
    with Ledger(tmp_path / "a" / "privacy.jsonl") as ledger:
        assert ledger.spent_releases("0") == {RELEASE: 3}
    assert resume(tmp_path / "a") == ended
    stored = tmp_path / "a" / "recipe.toml"
    stored.write_text(stored.read_text().replace("max_epsilon", "# max_epsilon"))
    resumed = resume(tmp_path / "a")
    assert not run_folder.read(tmp_path / "a")["ended_early"]
    assert resumed["parameters_sha256"] == run(tmp_path, "b", POISSON)["parameters_sha256"]
    assert resumed["metrics"]["epsilon"] == pytest.approx(epsilon({RELEASE: 4}, 1e-5))


@pytest.mark.integration
def test_a_run_whose_clients_have_spent_their_budget_before_trains_nothing(tmp_path):
    privacy = {**POISSON["privacy"], "max_epsilon": 1e-3}
    with pytest.raises(RunError, match="round 1 would take it to"):
        run(tmp_path, "a", {**POISSON, "privacy": privacy})
    assert not (tmp_path / "a" / "parameters.safetensors").exists()


def moved(tmp_path, changes):
    """Return how one round changes the parameters (d,)."""
    run(tmp_path, "run", changes)
    return change(tmp_path)


def change(tmp_path):
    """Return by what a run has changed the parameters (d,)."""
    found = load_file(tmp_path / "run" / "parameters.safetensors")
    training = load(tmp_path / "federated_digits.toml").training(12, None)
    views = training.layout.views(training.initial())
    return torch.cat([(found[name.removeprefix("model.")] - view).reshape(-1) for name, view in views.items()])


@pytest.mark.promise
@pytest.mark.parametrize(
    ("privacy", "expected"),
    [
        ({"noise": "central"}, 3.0),
        ({"noise": "tree"}, 3.0),
        ({"noise": "local"}, 3.0 * 10**0.5),
        ({"noise": "distributed", "secure_aggregation": True, "min_clients": 5}, 3.0 * 2**0.5),
        ({"noise": "central", "secure_aggregation": True}, 3.0),
    ],
    ids=["central", "tree", "local", "distributed", "central-sum"],
)
def test_the_model_has_as_much_noise_as_the_recipe_says(tmp_path, privacy, expected):
    """Of the mean of 10 clients; where they add it themselves, the parts of those beyond the minimum come on top."""
    still = {"optimizer": {"lr": 1e-12}, "program": {"rounds": 1, "cohort": 10}}
    noise = moved(tmp_path, {"privacy": {"clip_norm": 0.5, "noise_multiplier": 3.0, **privacy}, **still})
    assert noise.std() == pytest.approx(expected * 0.5 / 10, rel=0.06)


@pytest.mark.integration
def test_all_clients_together_move_the_model_by_the_clipping_norm_at_most(tmp_path):
    changes = {"privacy": {"clip_norm": 0.01, "noise_multiplier": 1e-6}, "program": {"rounds": 1, "cohort": 12}}
    assert 0.001 < moved(tmp_path, changes).norm() <= 0.01001


@pytest.mark.slow
def test_examples_are_protected_on_the_clients(tmp_path):
    done = run(tmp_path, "run", {"privacy": {"example_clip_norm": 1.0, "example_noise_multiplier": 2.0}})
    assert 0 < done["metrics"]["example_epsilon"] < 50
    lines = [json.loads(line) for line in (tmp_path / "run" / "metrics.jsonl").read_text().splitlines()]
    assert all(line.get("loss") is None or math.isnan(line["loss"]) for line in lines)
    text = "\n".join(summary(done, run_folder.read(tmp_path / "run")))
    assert "protects one sample" in text
    assert "not covered by epsilon: numbers of samples" in text


@pytest.mark.integration
def test_an_asynchronous_server_charges_clients_for_correlated_noise(tmp_path):
    path = write_federated(tmp_path, {**SHORT, "privacy": {"clip_norm": 1.0, "noise_multiplier": 9.0, "noise": "tree"}})
    text = path.read_text().replace('name = "federated"', 'name = "fed_buff"')
    path.write_text(text.replace("cohort = 4", "concurrency = 4\nbuffer = 3"))
    done = simulate(load(path), 12, tmp_path / "run")
    with Ledger(tmp_path / "run" / "privacy.jsonl") as ledger:
        spent = [epsilon(ledger.spent_releases(str(client)), 1e-5) for client in range(12)]
    assert done["metrics"]["epsilon"] == max(spent) > min(spent) >= 0


@pytest.mark.integration
def test_stale_updates_under_secure_aggregation_stay_within_the_clipping_norm(tmp_path):
    privacy = {"clip_norm": 0.01, "noise_multiplier": 1e-6, "noise": "tree", "secure_aggregation": True}
    path = write_federated(tmp_path, {**SHORT, "privacy": privacy})
    text = path.read_text().replace('name = "federated"', 'name = "fed_buff"')
    path.write_text(text.replace("cohort = 4", "concurrency = 6\nbuffer = 3"))
    simulate(load(path), 12, tmp_path / "run")
    assert 0.001 < change(tmp_path).norm() <= 4 * 0.01001  # four updates of the model


def test_noise_comes_from_the_operating_system_unless_an_engine_simulates():
    assert Privacy(PrivacySettings()).randomness("mean", 0) is os.urandom


@pytest.mark.promise
@pytest.mark.processes
def test_a_run_with_real_clients_finishes_before_max_epsilon(tmp_path):
    limit = epsilon({Release(5.0): 2}, 1e-5) + 1e-3
    privacy = {"clip_norm": 1.0, "noise_multiplier": 5.0, "noise": "local", "max_epsilon": limit}
    recipe = write_federated(
        tmp_path, {**SHORT, "workers": 3, "program": {"rounds": 4, "cohort": 3}, "privacy": privacy}
    )
    code, out, err = output_of("run", recipe, "--workers", 3, "--out", tmp_path / "run", "--json")
    assert (code, result(out)["steps"]) == (0, 2), err
    assert re.search(r"ended early: client `\d` has spent epsilon", out)
    assert (tmp_path / "run" / "parameters.safetensors").exists()


@pytest.mark.slow
@pytest.mark.processes
def test_real_clients_charge_themselves_too(tmp_path):
    privacy = {"clip_norm": 1.0, "noise_multiplier": 5.0, "noise": "local"}
    recipe = write_federated(
        tmp_path, {**SHORT, "workers": 3, "program": {"rounds": 2, "cohort": 3}, "privacy": privacy}
    )
    code, out, err = output_of("run", recipe, "--workers", 3, "--out", tmp_path / "run", "--json")
    assert code == 0, err
    expected = epsilon({Release(5.0): 2}, 1e-5)
    assert result(out)["metrics"]["epsilon"] == pytest.approx(expected)
    for client in ("0", "1", "2"):
        with Ledger(tmp_path / "run" / "clients" / client / "privacy.jsonl") as ledger:
            assert epsilon(ledger.spent_releases(client), 1e-5) == pytest.approx(expected)


def test_runs_of_a_federation_share_the_ledger_in_its_folder(tmp_path):
    recipe = load(write_federated(tmp_path, {**SHORT, **POISSON}))
    federation = tmp_path / "federation"
    federation.mkdir()
    for name in "ab":
        where = run_folder.create(tmp_path / name, recipe, "federation", 12, None, {})
        with with_budget(recipe.exchange, recipe, where, federation) as exchange:
            exchange.privacy.budget.charge(0, 0, [Charge(RELEASE)])
    with Ledger(federation / "privacy.jsonl") as ledger:
        assert ledger.spent_releases("5") == {RELEASE: 2}
