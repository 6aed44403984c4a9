"""Early stopping by what clients measure, and the same with secure aggregation."""

from __future__ import annotations

import json
import math

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.core.settings import EarlyStoppingSettings
from quorate.federated import client_measures
from quorate.federated.client import make_client
from quorate.federated.client_measures import BestModel
from quorate.federated.evaluation import split_validation
from quorate.runs import run_folder
from quorate.runs.federation.rounds import Rounds
from quorate.runs.recipe.recipe import parse
from quorate.runs.run import resume, simulate

RECIPE = """
workers = 4
[task]
name = "digits"
[program]
name = "federated"
rounds = {rounds}
cohort = 4
batch = 50
held_out = 0.2
[optimizer]
name = "sgd"
lr = {lr}
[early_stopping]
metric = "accuracy"
patience = 3
{stopping}
[comparison]
local_only = false
pooled = false
[simulator]
batching = "exact"
[record]
metrics = 1
"""


def run(tmp_path, lr=0.1, rounds=30, more="", stopping=""):
    where = tmp_path / f"run{len(list(tmp_path.iterdir()))}"
    simulate(parse(RECIPE.format(lr=lr, rounds=rounds, stopping=stopping) + more, "stops", tmp_path), 4, where)
    lines = [json.loads(line) for line in (where / "metrics.jsonl").read_text().splitlines()]
    rounds = [json.loads(line) for line in (where / "rounds.jsonl").read_text().splitlines()]
    return run_folder.read(where), lines, rounds


@pytest.mark.integration
def test_a_training_ends_when_its_clients_measure_no_better_model(tmp_path):
    facts, lines, rounds = run(tmp_path, lr=1e-9)
    assert len(rounds) == 4
    assert facts["ended_early"].startswith("the clients' accuracy has not improved for 3 rounds")
    assert facts["status"] == "finished"
    assert facts["result"]["selected_on"] == "validation"
    assert 0 <= lines[-1]["clients_accuracy"] <= 1


@pytest.mark.integration
def test_the_result_is_the_model_that_clients_have_measured_best(tmp_path):
    facts, lines, _ = run(tmp_path, rounds=12, lr=0.5, stopping="validation = 0")
    best = max(lines[-1]["last_clients_accuracy"], *(line["clients_accuracy"] for line in lines))
    assert facts["comparison"]["federated"]["mean"] == pytest.approx(best, abs=1e-3)
    assert best > 0.8


@pytest.mark.integration
def test_clients_select_on_samples_that_they_neither_train_nor_test_on(tmp_path):
    facts, lines, _ = run(tmp_path, rounds=2, stopping="validation = 0.25")
    assert (facts["result"]["selected_on"], facts.get("selection_warning")) == ("validation", None)
    recipe = run_folder.read_run_recipe(tmp_path / "run0")
    training = recipe.training(4, None)
    clients, right, sizes = make_client(recipe.program, training, recipe.exchange, 4), [], []
    for number, shard in enumerate(training.shards):
        trained, tested = (
            clients.local(number, 0, shard, {}).shard,
            clients.evaluator.find_test_data(number, shard).positions,
        )
        validated = clients.find_selection_data(number, shard).positions
        assert sorted(torch.cat([trained, validated, tested]).tolist()) == sorted(shard.tolist())
        assert len(validated) == 72
        outputs = training.outputs(training.initial(), training.train.x[validated])
        right.append((outputs.argmax(dim=1) == training.train.y[validated]).double().mean() * len(trained))
        sizes.append(len(trained))
    assert lines[0]["clients_accuracy"] == pytest.approx(float(sum(right) / sum(sizes)))


def test_a_site_holds_out_whole_people():
    shard, people = torch.arange(30), torch.arange(30)[:, None] % 10
    trained, validated = split_validation(shard, 0.2, 0, Rand(0), people)
    assert (len(validated), len(people[validated].unique()), len(people[trained].unique())) == (6, 2, 8)
    of_rows = split_validation(shard, 0.2, 0, Rand(0), 99 - shard[:, None])[1]
    assert torch.equal(of_rows, split_validation(shard, 0.2, 0, Rand(0))[1])


@pytest.mark.integration
def test_secure_aggregation_hides_single_measures_and_gives_the_same_mean(tmp_path):
    open_, hidden = run(tmp_path, rounds=3), run(tmp_path, rounds=3, more="[privacy]\nsecure_aggregation = true\n")
    for one, other in zip(open_[1], hidden[1], strict=True):
        assert one["clients_accuracy"] == pytest.approx(other["clients_accuracy"], abs=1e-4)


def test_clients_without_test_data_do_not_count():
    numbers = [{"measure": 0.5}, {}, {"measure": 1.0}]
    assert client_measures.mean(numbers, [1.0, 5.0, 3.0]) == pytest.approx(0.875)
    assert math.isnan(client_measures.mean([{}], [1.0]))


def test_the_best_model_survives_a_checkpoint():
    settings = EarlyStoppingSettings(metric="loss", patience=2)
    best = BestModel(settings)
    assert not best.record_metric(0, 1.0, torch.tensor([1.0]))
    assert not best.record_metric(1, 0.5, torch.tensor([2.0]))
    assert not best.record_metric(2, 0.7, torch.tensor([3.0]))
    again = BestModel(settings)
    again.load(best.state())
    assert again.record_metric(3, 0.6, torch.tensor([4.0]))
    assert (again.parameters.tolist(), again.round, again.value) == ([2.0], 1, 0.5)


@pytest.mark.integration
def test_a_training_that_is_resumed_after_its_last_round_does_no_further_one(tmp_path, monkeypatch):
    def crash(*arguments):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(Rounds, "end", crash)
        with pytest.raises(KeyboardInterrupt):
            run(tmp_path, lr=1e-9, more="checkpoint = 1\n")
    resume(tmp_path / "run0")
    assert len((tmp_path / "run0" / "rounds.jsonl").read_text().splitlines()) == 4


def test_noiseless_client_metrics_are_refused_with_differential_privacy(tmp_path):
    with pytest.raises(RecipeError, match="have no noise"):
        run(tmp_path, more="[privacy]\nclip_norm = 1.0\nnoise_multiplier = 1.0\n")


def test_a_metric_that_clients_do_not_measure_is_refused_before_the_run(tmp_path):
    text = RECIPE.format(rounds=2, lr=0.1, stopping="").replace('"accuracy"', '"auc"')
    with pytest.raises(RecipeError, match=r"^\[early_stopping\] has `auc`, but clients measure their accuracy or loss"):
        simulate(parse(text, "recipe", tmp_path), 4, tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.integration
def test_a_task_with_an_accuracy_can_select_by_its_loss(tmp_path):
    text = RECIPE.format(rounds=1, lr=0.1, stopping="").replace('"accuracy"', '"loss"')
    simulate(parse(text, "recipe", tmp_path), 4, tmp_path / "run", more={run_folder.WITHOUT_REPORT: "a test"})
    first = json.loads((tmp_path / "run" / "metrics.jsonl").read_text().splitlines()[0])
    assert first["clients_loss"] == pytest.approx(math.log(10), abs=0.1)  # of an untrained model


def test_another_metric_is_refused():
    with pytest.raises(RecipeError, match="clients measure their accuracy"):
        client_measures.asks_for_measures(EarlyStoppingSettings(metric="f1"), "accuracy")
