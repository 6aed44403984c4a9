from __future__ import annotations

import json

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from quorate.core import checkpoint
from quorate.core.errors import RecipeError
from quorate.federated.baselines import train_centrally
from quorate.federated.validation import comparison
from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import load
from tests.commands import call, metrics, result
from tests.federated_runs import write_federated


def simulated(where, recipe):
    return runs.simulate(load(recipe), load(recipe).workers, where)


@pytest.mark.slow
def test_federated_training_beats_local_training(tmp_path):
    simulated(tmp_path / "run", write_federated(tmp_path, {"program": {"rounds": 30}}))
    facts = run_folder.read(tmp_path / "run")
    found = facts["comparison"]
    assert facts["federated"] is True
    assert found["federated"]["mean"] > found["alone"]["mean"] + 0.02
    assert found["pooled"]["mean"] > found["alone"]["mean"] + 0.02
    assert (found["federated"]["clients"], found["alone"]["clients"], found["pooled"]["clients"]) == (12, 4, 12)
    last = metrics(tmp_path / "run")[-1]
    assert last["alone_mean"] == found["alone"]["mean"]
    assert last["client_norm"] > last["step_norm"] > 0
    assert not (tmp_path / "run" / "comparison").exists()
    events = EventAccumulator(str(tmp_path / "run" / "tensorboard"))
    events.Reload()
    scalars = events.Tags()["scalars"]
    assert {"accuracy", "client_norm", "clients_worst_decile", "alone_mean", "pooled_mean"} <= set(scalars)


@pytest.mark.slow
@pytest.mark.parametrize("piece", [1, 7])
def test_a_run_that_is_killed_during_the_comparison_is_resumed(tmp_path, piece, monkeypatch):
    recipe = write_federated(tmp_path)
    simulated(tmp_path / "whole", recipe)

    def killed(local, rate, parameters, samples, rounds, train, first, keep):
        def noting(number, held):
            keep(number, held)
            if number == piece:
                raise KeyboardInterrupt

        return train_centrally(local, rate, parameters, samples, rounds, train, first, noting)

    with monkeypatch.context() as patched:
        patched.setattr(comparison, "train_centrally", killed)
        with pytest.raises(KeyboardInterrupt):
            simulated(tmp_path / "killed", recipe)
    assert run_folder.read(tmp_path / "killed")["status"] == "stopped"
    before = metrics(tmp_path / "killed")
    assert checkpoint.steps(tmp_path / "killed" / "checkpoints", 1)[-1] == before[-1]["step"]  # no round is repeated
    resumed = runs.resume(tmp_path / "killed")
    one, other = (run_folder.read(tmp_path / name) for name in ("whole", "killed"))
    assert resumed["parameters_sha256"] == one["result"]["parameters_sha256"]
    assert other["comparison"] == one["comparison"]
    for name in ("clients.json", "rounds.jsonl"):
        assert (tmp_path / "killed" / name).read_text() == (tmp_path / "whole" / name).read_text()
    assert metrics(tmp_path / "killed") == metrics(tmp_path / "whole")


@pytest.mark.integration
def test_clients_can_be_evaluated_during_the_run(tmp_path):
    recipe = write_federated(tmp_path, {"comparison": {"during": True, "local_only": False, "pooled": False}})
    simulated(tmp_path / "run", recipe)
    measured = [line["clients_worst_decile"] for line in metrics(tmp_path / "run") if "clients_worst_decile" in line]
    assert len(measured) == 3
    assert measured[-1] == run_folder.read(tmp_path / "run")["comparison"]["federated"]["worst_decile"]


@pytest.mark.integration
def test_with_no_clients_nothing_is_compared(tmp_path):
    simulated(tmp_path / "run", write_federated(tmp_path, {"comparison": {"clients": 0}}))
    assert "comparison" not in run_folder.read(tmp_path / "run")
    assert not (tmp_path / "run" / "clients.json").exists()


@pytest.mark.slow
def test_no_client_trains_on_held_out_samples(tmp_path):
    recipe = write_federated(tmp_path, {"program": {"held_out": 0.25}})
    simulated(tmp_path / "run", recipe)
    known = json.loads((tmp_path / "run" / "clients.json").read_text())
    made = load(recipe).training(12, None)
    assert known["samples"] == [len(shard) - round(0.25 * len(shard)) for shard in made.shards]
    assert run_folder.read(tmp_path / "run")["comparison"]["tested_on"] == "samples that it holds out"


@pytest.mark.parametrize("share", [-0.1, 1.0])
def test_an_invalid_held_out_share_is_refused(tmp_path, share):
    with pytest.raises(RecipeError, match="held_out"):
        load(write_federated(tmp_path, {"program": {"held_out": share}}))


@pytest.mark.slow
def test_the_command_prints_the_comparison(tmp_path, monkeypatch, capsys):
    recipe = write_federated(tmp_path)
    assert call(monkeypatch, "run", recipe, "--out", tmp_path / "run", "--json", "--details") == 0
    out = capsys.readouterr().out
    assert "after 12 rounds of 12 clients" in out
    assert "accuracy of 12 clients" in out
    assert "federated 0." in out
    assert "which may be chance: federated over local training" in out
    assert result(out)["comparison"] == run_folder.read(tmp_path / "run")["comparison"]


@pytest.mark.integration
def test_other_programs_are_not_compared(tmp_path):
    path = write_federated(tmp_path)
    text = path.read_text().replace('"federated"', '"synchronous_sgd"')
    for line in ("rounds = 12\n", "cohort = 4\n", "epochs = 2\n"):
        text = text.replace(line, "")
    path.write_text(text.replace("[program]", "[program]\nsteps = 3"))
    with pytest.raises(RecipeError, match=r"no use for \[comparison\]"):
        load(path)
    path.write_text(path.read_text().replace("[comparison]\nclients = 4\n", ""))
    assert "comparison" not in load(path).to_toml()
    simulated(tmp_path / "run", path)
    assert "comparison" not in run_folder.read(tmp_path / "run")
