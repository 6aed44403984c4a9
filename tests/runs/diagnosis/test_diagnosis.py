from __future__ import annotations

import json

import pytest
import torch
from safetensors.torch import load_file
from sklearn.metrics import roc_auc_score

from quorate.cli.diagnose import diagnose as diagnose_command
from quorate.core.errors import QuorateError, RunError
from quorate.privacy.homomorphic import bfv
from quorate.runs import final_model, run_folder
from quorate.runs.diagnosis import experiments
from tests.runs.diagnosis.world import diagnosed

pytestmark = pytest.mark.integration


def test_a_good_model_is_compared_with_a_constant_guess(tmp_path, monkeypatch):
    found = diagnosed(tmp_path, monkeypatch)
    assert found["sentence"] == "Accuracy 1 (majority-class baseline: 0.25)."
    assert (found["cause"], found["samples"], found["experiments"]) == (None, 0, [])
    assert found["values"] == {"this run": 1.0, "a constant guess": 0.25}
    assert sum(map(sum, found["classes"])) == 480


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"lr": 0.0005}, "learning_rate"),
        ({"task": {"scale": 1e-3}}, "unscaled_inputs"),
        ({"attack": {"name": "label_flip"}, "adversary": {"f": 2}, "workers": 3}, "malicious_workers"),
        ({"optimizer": {"name": "sgd", "lr": 0.5, "weight_decay": 1.5}}, "weight_decay"),
    ],
)
def test_the_one_change_that_helps_is_named(changes, cause, tmp_path, monkeypatch):
    found = diagnosed(tmp_path, monkeypatch, **changes)
    assert found["cause"] == cause, found["why"]
    assert {each["seed"] for each in found["experiments"] if each["change"] == found["hint"]} == {0, 1}


@pytest.mark.slow
@pytest.mark.parametrize(("deadline", "encrypts"), [({}, False), ({"deadline": 60}, True)])
def test_experiments_encrypt_only_if_the_time_of_messages_matters(deadline, encrypts, tmp_path, monkeypatch):
    program, privacy = {"name": "federated", "rounds": 1, "batch": 80} | deadline, {"secure_aggregation": "homomorphic"}
    diagnosed(tmp_path, monkeypatch, workers=3, program=program, privacy=privacy, diagnosis={"trials": 0})
    recipe, encrypted = run_folder.read_run_recipe(tmp_path / "run"), []
    monkeypatch.setattr(bfv, "encrypt", lambda *given, real=bfv.encrypt: encrypted.append(1) or real(*given))
    parameters = experiments._simulate_federation(recipe, 3, recipe.training(3, None))
    stored = load_file(tmp_path / "run" / "parameters.safetensors")
    assert torch.equal(parameters.sort().values, torch.cat([each.flatten() for each in stored.values()]).sort().values)
    assert bool(encrypted) == encrypts


def test_no_cause_is_named_if_nothing_helps(tmp_path, monkeypatch):
    found = diagnosed(tmp_path, monkeypatch, optimizer={"name": "sgd", "lr": 0.5}, task={"scale": 0.0})
    assert (found["cause"], found["hint"]) == (None, None)
    assert found["sentence"].endswith("the cause is unknown.")
    assert "lr = 5 in [optimizer]: 0.25" in found["why"]


def test_attackers_that_the_aggregator_does_not_withstand_are_named_without_experiments(tmp_path, monkeypatch):
    attack = {"attack": {"name": "reversed_gradient"}, "adversary": {"f": 2}, "aggregator": {"name": "median", "f": 1}}
    found = diagnosed(tmp_path, monkeypatch, lr=1e-4, workers=3, diagnosis={"trials": 0}, **attack)
    assert found["conclusion"] == "2 Byzantine workers attack, and `median` withstands 1"


@pytest.mark.slow
def test_no_cause_is_named_if_two_changes_help(tmp_path, monkeypatch):
    uneven = {"partition": {"name": "shards", "per_worker": 1}, "period": {"name": "every", "tau": 40}, "workers": 4}
    found = diagnosed(tmp_path, monkeypatch, lr=0.1, program={"name": "local_sgd", "steps": 40}, **uneven)
    assert (found["cause"], found["hint"]) == (None, None)
    assert "several changes help" in found["sentence"]
    assert "tau = 2 in [period]" in found["why"]
    assert 'name = "iid" in [partition]' in found["why"]


def test_an_interruption_ends_only_the_experiments(tmp_path, monkeypatch):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    monkeypatch.setattr("quorate.runs.diagnosis.experiments.Experiments.train", interrupt)
    assert diagnosed(tmp_path, monkeypatch, lr=0.0005)["why"] == "The experiments were interrupted."
    assert run_folder.read(tmp_path / "run")["status"] == "finished"


@pytest.mark.slow
def test_a_federation_whose_clients_diverge_is_diagnosed(tmp_path, monkeypatch):
    program = {"name": "federated", "rounds": 2, "batch": 20}
    with pytest.raises(QuorateError, match="the learning rate is too large"):
        diagnosed(tmp_path, monkeypatch, lr=1e6, program=program)


def test_a_rare_outcome_is_judged_by_the_auc(tmp_path, monkeypatch):
    found = diagnosed(tmp_path, monkeypatch, task={"rare": True}, program={"steps": 60})
    final = final_model.load(tmp_path / "run")
    with torch.no_grad():
        expected = roc_auc_score(final.task.test.y, final.module(final.task.test.x).diff(dim=1))
    assert (found["measure"], found["cause"]) == ("auc", None)
    assert found["values"] == {"this run": pytest.approx(expected), "a constant guess": 0.5}


def test_a_run_that_diverges_says_which_rate_does_not(tmp_path, monkeypatch):
    with pytest.raises(RunError, match=r"not finite \(.*\): the learning rate is too large. With lr = 1 in"):
        diagnosed(tmp_path, monkeypatch, lr=1000.0)
    assert run_folder.read(tmp_path / "run")["diagnosis"]["cause"] == "learning_rate"


def test_experiments_change_neither_the_result_nor_the_ledger(tmp_path, monkeypatch):
    privacy = {"clip_norm": 1.0, "noise_multiplier": 5.0, "ledger": "ledger.jsonl"}
    program = {"name": "federated", "rounds": 2, "batch": 60}
    tables = {"program": program, "privacy": privacy, "comparison": {"clients": 0}, "selection": {"name": "poisson"}}
    seen = []
    for trials, cause in ((0.0, None), (0.05, "privacy_noise")):
        (folder := tmp_path / str(trials)).mkdir()
        assert diagnosed(folder, monkeypatch, diagnosis={"trials": trials}, **tables)["cause"] == cause
        result, charges = run_folder.read(folder / "run")["result"], (folder / "ledger.jsonl").read_text().count("\n")
        seen.append((result["parameters_sha256"], result["metrics"], charges))
    assert seen[0] == seen[1]


def test_costly_experiments_wait_for_a_confirmation(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("quorate.runs.diagnosis.AUTOMATIC", 0.0)
    found = diagnosed(tmp_path, monkeypatch, lr=0.0005)
    assert (found["cause"], found["samples"]) == (None, 0)
    assert "quorate diagnose" in found["why"]
    with pytest.raises(
        RunError,
        match=(
            r"need confirmation, but there is no terminal to ask in. Diagnostic experiments would take about \d+"
            r" times"
        ),
    ):
        diagnose_command(tmp_path / "run")
    diagnose_command(tmp_path / "run", yes=True, as_json=True)
    found = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert found["cause"] == "learning_rate"
    assert found == run_folder.read(tmp_path / "run")["diagnosis"]


def test_failed_diagnosis_does_not_fail_the_run(tmp_path, monkeypatch):
    monkeypatch.setattr("quorate.runs.diagnosis.diagnose", lambda evidence, log: 1 / 0)
    assert diagnosed(tmp_path, monkeypatch) == {"failed": "ZeroDivisionError: division by zero"}
    assert run_folder.read(tmp_path / "run")["status"] == "finished"


def test_the_baselines_that_a_recipe_asks_for_are_trained(tmp_path, monkeypatch):
    found = diagnosed(tmp_path, monkeypatch, diagnosis={"pooled": True, "mixed": True})
    assert found["values"] == {
        "this run": 1.0,
        "a constant guess": 0.25,
        "equally mixed data": 1.0,
        "one machine with all data, 20 steps": 1.0,
    }


def test_unasked_experiments_stop_at_their_time_limit_and_offer_the_command(tmp_path, monkeypatch):
    found = diagnosed(tmp_path, monkeypatch, lr=0.0005, seconds=0.0)
    assert len(found["experiments"]) == 1
    assert found["cause"] is None
    assert found["why"].endswith(f"quorate diagnose {tmp_path / 'run'}")


def test_experiments_that_the_recipe_allows_have_no_time_limit(tmp_path, monkeypatch):
    found = diagnosed(tmp_path, monkeypatch, lr=0.0005, seconds=0.0, diagnosis={"trials": 100})
    assert found["cause"] == "learning_rate"
