from __future__ import annotations

from functools import partial
from shutil import copyfile

import pytest
import tomli_w
import torch
from torch import nn
from torch.nn import functional

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.prng import Rand
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.fp16 import Fp16
from quorate.exchange.codecs.qsgd import Qsgd
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.programs.vertical_split_learning import vertical_split_learning
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load, resolve
from quorate.tasks import Task
from quorate.tasks.partitions.iid import iid
from quorate.training.distance_correlation import distance_correlation
from quorate.training.optimizer import Optimizer
from quorate.training.splitting.party_parts import merge_party_parameters
from quorate.training.training import Training
from tests.commands import has_checkpoint, kill, result, started, until, workers
from tests.forked import as_torchrun
from tests.programs.catalog import assert_same
from tests.programs.recorders import Memory
from tests.tasks.vertical.parties import INPUTS, PARTIES, party_task, write_tables
from tests.tiny import classes, simulate

STEPS = 7
ADAM = Optimizer("adam", {"lr": 0.05})
SGD = Optimizer("sgd", {"lr": 0.1, "momentum": 0.9})


def ends(task=None, exchange=None, *, simulator=None, **settings):
    """Train with three parties, and return what each of them returns."""
    given = {"optimizer": ADAM, "steps": STEPS, "batch": 5, "secret_layers": False} | settings
    made = Training(task or party_task(), iid, 1, Rand(0))
    program = partial(vertical_split_learning, training=made, exchange=exchange or Exchange(), **given)
    return simulate(program, len(made.task.train.tables.names), **(simulator or {}))


def whole(task, optimizer=ADAM):
    """Train the whole model on the joined table."""
    given = {"optimizer": optimizer, "steps": STEPS, "batch": 5, "exchange": Exchange()}
    return simulate(partial(synchronous_sgd, training=Training(task, iid, 1, Rand(0)), **given), 1)[0]


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [ADAM, SGD, Optimizer("adafactor")], ids=lambda each: each.name)
@pytest.mark.parametrize(
    "task",
    [
        partial(party_task),
        partial(party_task, matched=True),
        partial(party_task, l2=0.1),
        partial(party_task, unfreeze={"shop": 3, "top.2": 2}),
        partial(party_task, {"labels": 0, "bank": 3, "shop": 2}),
    ],
    ids=["by keys", "one file", "weight decay", "frozen at first", "labels only"],
)
def test_equals_training_of_the_whole_model_on_the_joined_table(task, optimizer):
    assert torch.equal(merge_party_parameters(ends(task(), optimizer=optimizer)), whole(task(), optimizer))


@pytest.mark.integration
@pytest.mark.parametrize("unfreeze", [{}, {"shop": 3}])
def test_penalty_is_weight_decay_divided_by_the_number_of_common_training_rows(unfreeze):
    task = party_task(unfreeze=unfreeze)
    decayed = whole(party_task(l2=5 / len(task.train), unfreeze=unfreeze), SGD)
    torch.testing.assert_close(merge_party_parameters(ends(task, optimizer=SGD, penalty=5.0)), decayed)


@pytest.mark.integration
def test_each_party_returns_its_own_layers_only():
    parts = [~each.isnan() for each in ends()]
    assert torch.stack(parts).sum(dim=0).tolist() == [1] * len(parts[0])
    assert [int(each.sum()) for each in parts[1:]] == [(count + 1) * 5 + 24 for count in (2, 4)]


@pytest.mark.slow
@pytest.mark.parametrize("step", [1, 4, STEPS])
@pytest.mark.parametrize("secret", [False, True])
def test_a_resumed_run_ends_with_the_same_bits(step, secret):
    before = Memory()
    expected = merge_party_parameters(ends(secret_layers=secret, simulator={"recorder": before}))
    after = ends(secret_layers=secret, simulator={"recorder": Memory(before, step)})
    assert torch.equal(merge_party_parameters(after), expected)


@pytest.mark.integration
@pytest.mark.usefixtures("shared_tensors")
def test_gives_the_same_bits_with_aliasing_checks():
    checked = ends(simulator={"check_aliasing": True})
    assert_same([merge_party_parameters(checked)], [merge_party_parameters(ends())])


@pytest.mark.integration
def test_secret_layers_start_with_their_entries_in_another_order():
    start = Training(party_task(), iid, 1, Rand(0)).initial()
    still = Optimizer("sgd", {"lr": 0.0})
    assert torch.equal(merge_party_parameters(ends(optimizer=still, steps=1)), start)
    secret = merge_party_parameters(ends(optimizer=still, steps=1, secret_layers=True))
    assert (secret == start).double().mean() < 0.5
    assert torch.equal(secret.sort().values, start.sort().values)


@pytest.mark.integration
@pytest.mark.parametrize("codec", [Fp16(), Qsgd(), TopK(0.5)], ids=str)
def test_activations_go_through_codecs(codec):
    start, exact = Training(party_task(), iid, 1, Rand(0)).initial(), merge_party_parameters(ends())
    coded = merge_party_parameters(ends(exchange=Exchange(codec)))
    assert not torch.equal(coded, exact)
    assert (coded - exact).norm() < (exact - start).norm()


@pytest.mark.integration
def test_noise_reaches_the_training_and_the_evaluation():
    class Measures(Memory):
        def commit(self, rank, step, now, loss, shared, own, metrics=None):
            super().commit(rank, step, now, loss, shared, own)
            self.kept["measures", rank] = metrics

    still = Optimizer("sgd", {"lr": 0.0})
    clean, noisy = Measures(), Measures()
    ends(optimizer=still, simulator={"recorder": clean})
    ends(optimizer=still, noise=1.0, simulator={"recorder": noisy})
    assert clean.losses[0, 1] != noisy.losses[0, 1]
    one, other = (each.kept["measures", 0] for each in (clean, noisy))
    assert one.keys() == other.keys() == {"accuracy", "test_loss"}
    assert one["test_loss"] != other["test_loss"]


@pytest.mark.integration
def test_nopeek_compares_a_party_s_outputs_with_its_own_columns():
    weights, rate = {"shop": 0.5, "bank.0": 0.2}, 0.1
    found = merge_party_parameters(
        ends(party_task(distance_correlation=weights), optimizer=Optimizer("sgd", {"lr": rate}))
    )
    made = Training(party_task(), iid, 1, Rand(0))
    model, parameters = made.gradient.objective.model, made.initial().clone()
    made.gradient.adopt(parameters)
    for step in range(STEPS):
        x, y = made.train.take(made.batch(0, step, 5).indices, made.rand)
        bank, shop, _ = x.split(list(INPUTS.values()), dim=1)
        loss = functional.cross_entropy(model(x), y) + 0.5 * distance_correlation(shop, model.shop(shop))
        loss = loss + 0.2 * distance_correlation(bank, model.bank[0](bank))
        for parameter, gradient in zip(model.parameters(), torch.autograd.grad(loss, model.parameters()), strict=True):
            parameter.data -= rate * gradient
    torch.testing.assert_close(found, parameters)


@pytest.mark.parametrize(
    ("task", "says"),
    [
        (classes(), 'a task whose columns are split among several parties\nhint: name = "vertical_table"'),
        (party_task(distance_correlation={"top": 1.0}), "`top` is not among the first layers"),
        (
            Task(lambda: nn.Linear(9, 3), functional.cross_entropy, party_task().train, party_task().test),
            "no layers for",
        ),
    ],
)
def test_tasks_that_cannot_be_divided_are_refused(task, says):
    made = Training(task, iid, 1, Rand(0))
    program = partial(vertical_split_learning, training=made, exchange=Exchange(), optimizer=ADAM, steps=1)
    with pytest.raises(QuorateError, match=says):
        simulate(program, 3)


def test_settings_for_updates_are_refused():
    for settings in ({"optimizer": Optimizer("sgd", {}, clip_norm=1.0)}, {"exchange": Exchange(ErrorFeedback(TopK()))}):
        given = {"optimizer": ADAM, "exchange": None} | settings
        exchange = given.pop("exchange")
        with pytest.raises(RecipeError, match="leave out"):
            make_plan(partial(vertical_split_learning, **given), 3, exchange=exchange)


def test_a_recipe_without_an_optimizer_gets_the_default_training(tmp_path):
    write_tables(tmp_path)
    least = {"workers": 2, "task": PARTIES["task"], "program": {"name": "vertical_split_learning"}}
    spelled_out = least | {
        "program": least["program"] | {"steps": 1000, "batch": 128},
        "optimizer": {"name": "adam", "lr": 0.003},
        "learning_rate": {"name": "cosine", "steps": 1000},
    }
    assert resolve(least, "a", tmp_path).tables == resolve(spelled_out, "a", tmp_path).tables
    shorter = resolve(least | {"program": least["program"] | {"steps": 50}}, "a", tmp_path)
    assert shorter.tables["learning_rate"]["steps"] == 50


def recipe_of(folder, **program):
    """Write the tables of two parties, and a recipe for them."""
    write_tables(folder)
    path = folder / "parties.toml"
    path.write_text(tomli_w.dumps(PARTIES | {"program": PARTIES["program"] | program}))
    return path


@pytest.mark.slow
@pytest.mark.processes
def test_parties_with_a_file_each_give_the_bits_of_a_simulation_and_of_one_worker(tmp_path):
    path, words = recipe_of(tmp_path, penalty=0.0), []
    for name in ("bank", "shop"):
        (tmp_path / name).mkdir()
        copyfile(tmp_path / f"{name}.csv", tmp_path / name / f"{name}.csv")
        words.append(("run", path, "--data", tmp_path / name, "--out", tmp_path / "real", "--json"))
    real = result(as_torchrun("quorate", 2, tmp_path, words=words))
    simulated = runs.simulate(load(path), 2, tmp_path / "simulated", tmp_path)
    pooled = PARTIES | {"workers": 1, "program": {"name": "synchronous_sgd", "steps": 60, "batch": 16}}
    one = runs.simulate(resolve(pooled, "pooled", tmp_path), 1, tmp_path / "one", tmp_path)
    assert real["bytes"] == simulated["bytes"]
    for name in ("parameters_sha256", "accuracy", "loss"):
        assert real[name] == simulated[name] == one[name]
    assert real["accuracy"] > 0.8
    assert not list((tmp_path / "real").glob("parameters-*"))


@pytest.mark.slow
@pytest.mark.processes
def test_a_party_that_is_killed_ends_the_run_with_its_name(tmp_path):
    path, run = recipe_of(tmp_path, steps=20000), tmp_path / "run"
    with started("run", path, "--workers", 2, "--data", tmp_path, "--out", run) as process:
        until(has_checkpoint(run))
        kill(workers(run)[1])
        _, err = process.communicate(timeout=60)
    assert process.returncode == 1
    assert err.startswith("error: rank 1 was killed by SIGKILL; `shop` (rank 1) has left, without which the model")
    assert "with a checkpoint of step" in err
