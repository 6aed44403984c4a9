"""An evaluation gives the metrics of PyTorch and scikit-learn on the pooled rows, and changes nothing."""

import pytest
import torch
from safetensors.torch import load_file, save_file
from sklearn.metrics import brier_score_loss, roc_auc_score

import quorate
from quorate.core.errors import RecipeError, RunError
from quorate.federated import Request
from quorate.federated.client import ClientTask, make_client
from quorate.federated.statistics.attempts import Attempts
from quorate.federated.statistics.rounds import StatisticsRounds
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import parse
from tests.engines.federation_lab import create_identities
from tests.runs.federation.given_model import SECURE, format_recipe, run_real, run_simulated, write_model

PROGRAM = 'name = "evaluation"'
TWO_SETS = 'loss = "cross_entropy", test = "other_data"'
ENGINES = [(run_simulated, ""), pytest.param(run_real, SECURE, marks=pytest.mark.integration)]


@pytest.mark.integration
@pytest.mark.parametrize(("run", "more"), ENGINES)
def test_metrics_are_those_of_the_unchanged_model(tmp_path, run, more):
    model, x, y = write_model(tmp_path)
    (tmp_path / "site").mkdir()
    save_file(model.state_dict() | {"shift": torch.ones(4)}, tmp_path / "site" / "start.safetensors")  # a stale copy
    where = run(tmp_path, format_recipe(PROGRAM, more=more))
    found = run_folder.read(where)["evaluation"]
    risk = model(x).softmax(dim=1)[:, 1].detach()
    assert found["rows"] == len(y)
    assert found["measures"]["auc"]["value"] == pytest.approx(roc_auc_score(y, risk), abs=1e-3)
    assert found["measures"]["brier"]["value"] == pytest.approx(brier_score_loss(y, risk), abs=1e-6)
    torch.testing.assert_close(
        load_file(where / "parameters.safetensors"), dict(model.state_dict()), rtol=0, atol=0, check_dtype=False
    )


@pytest.mark.parametrize(("run", "more"), ENGINES)
def test_a_custom_loss_is_the_mean_over_all_samples(tmp_path, run, more):
    model, x, y = write_model(tmp_path)
    where = run(tmp_path, format_recipe(PROGRAM, 'loss = "own_loss", metrics = []', more))
    found = run_folder.read(where)["evaluation"]["measures"]["loss"]["value"]
    assert found == pytest.approx((model(x)[:, 0] - y).abs().mean().item(), abs=1e-6)


@pytest.mark.integration
@pytest.mark.parametrize(("split", "rows"), [("train", 211), ("test", 100)])
def test_split_selects_the_rows(tmp_path, split, rows):
    write_model(tmp_path)
    where = run_simulated(tmp_path, format_recipe(f'{PROGRAM}, split = "{split}"', TWO_SETS))
    assert run_folder.read(where)["evaluation"]["rows"] == rows


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (format_recipe(PROGRAM, TWO_SETS), "separate training and test data"),
        (format_recipe(PROGRAM).replace('weights = "start.safetensors",', ""), "needs the model"),
        (format_recipe(PROGRAM, more="study = {folds = 3}"), "`folds`"),
        (format_recipe(PROGRAM, more="privacy = {clip_norm = 1.0, noise_multiplier = 1.0}"), "exact sums"),
        (format_recipe('name = "federated", rounds = 1', more='optimizer = {name = "sgd", lr = 0}'), "BatchNorm"),
    ],
    ids=["two sets", "no weights", "folds", "noise", "zero rate"],
)
def test_recipes_that_would_mislead_are_refused(tmp_path, text, problem):
    write_model(tmp_path)
    with pytest.raises(RecipeError, match=problem):
        run_simulated(tmp_path, text)


def test_a_client_neither_trains_nor_takes_parameters_for_its_statistics(tmp_path):
    write_model(tmp_path)
    recipe = parse(format_recipe(PROGRAM), "given", tmp_path)
    training = recipe.training(3, None)
    client = make_client(recipe.program, training, recipe.exchange, 3)
    assert all("parameters" not in each.argument_shapes for each in client.statistics.statistics)
    for kind in ("train", "alone", client._scoring.format.kind):
        with pytest.raises(RunError, match="recipe has no"):
            client(ClientTask(0, {}, Request(0, {}, {}, kind), training.shards[0]))


def test_a_task_that_splits_its_texts_holds_out_none(tmp_path):
    (tmp_path / "a.csv").write_text("text,y\n" + "".join(f"this is note {i},{'ab'[i % 2]}\n" for i in range(20)))
    table = 'name = "text", file = "a.csv", column = "text", target = "y", weights = "run"'
    task = parse(f"task = {{{table}}}\nprogram = {{{PROGRAM}}}", "given", tmp_path).task(tmp_path)
    assert (len(task.train), len(task.test)) == (20, 0)


def stop_after(patch, moment):
    """Let a run fail after its first sum, or after its commit."""
    run = Attempts.run
    commit = StatisticsRounds.commit

    async def run_and_stop(*arguments):
        await run(*arguments)
        raise RunError("power cut")

    def commit_and_stop(*arguments):
        commit(*arguments)
        raise RunError("power cut")

    if moment == "sum":
        patch.setattr(Attempts, "run", run_and_stop)
    else:
        patch.setattr(StatisticsRounds, "commit", commit_and_stop)


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["sum", "commit"])
@pytest.mark.parametrize("task", ['loss = "cross_entropy"', 'loss = "own_loss", metrics = []'], ids=["usual", "own"])
def test_a_stopped_evaluation_is_resumed(tmp_path, monkeypatch, moment, task):
    model, x, y = write_model(tmp_path)
    text = format_recipe(PROGRAM, task, SECURE)
    identities = create_identities(tmp_path, 3)
    with monkeypatch.context() as patch:
        stop_after(patch, moment)
        with pytest.raises(RunError, match="power cut"):
            run_simulated(tmp_path, text)
        with pytest.raises(RunError, match="power cut"):
            run_real(tmp_path, text, identities)
    save_file(model.state_dict() | {"shift": torch.ones(4)}, tmp_path / "start.safetensors")
    with pytest.raises(RunError, match="has changed since"):
        run_real(tmp_path, text, identities)
    write_model(tmp_path)
    output = model(x).detach()
    expected = {"loss": float((output[:, 0] - y).abs().mean()), "brier": brier_score_loss(y, output.softmax(1)[:, 1])}
    name = "loss" if "own" in task else "brier"
    for where in (quorate.resume(tmp_path / "simulated").folder, run_real(tmp_path, text, identities)):
        found = run_folder.read(where)["evaluation"]["measures"][name]["value"]
        assert found == pytest.approx(expected[name], abs=1e-6)
