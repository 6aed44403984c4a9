from __future__ import annotations

import tomllib
from dataclasses import replace
from functools import partial

import pytest
import tomli_w
import torch
from torch import nn

from quorate.core.errors import QuorateError, RecipeError
from quorate.exchange.aggregators.median import median
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.fp16 import Fp16
from quorate.exchange.codecs.qsgd import Qsgd
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan
from quorate.programs.split_learning import split_learning
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load
from quorate.training.optimizer import Optimizer
from tests.commands import has_checkpoint, kill, result, started, until, workers, write_recipe
from tests.programs.catalog import assert_same
from tests.programs.recorders import Memory
from tests.programs.split_tasks import TASK, deep
from tests.tiny import classes, simulate, train, training

STEPS = 7
ADAM = Optimizer("adam", {"lr": 0.05})
SGD = Optimizer("sgd", {"lr": 0.1, "momentum": 0.9})


def convolutions():
    layers = [nn.Conv2d(1, 4, 3, padding=1), nn.ReLU(), nn.Conv2d(4, 3, 3, stride=2), nn.Flatten(), nn.Linear(12, 3)]
    return nn.Sequential(*layers)


def split(made, exchange=None, *, simulator=None, **settings):
    """Run split learning, and return what each rank returns."""
    given = {"optimizer": ADAM, "steps": STEPS, "batch": 5} | settings
    program = partial(split_learning, training=made, exchange=exchange or Exchange(), **given)
    return simulate(program, made.size + 1, **(simulator or {}))


def whole(made, optimizer=ADAM, steps=STEPS):
    """Train the whole model, by one batch after the other."""
    update, parameters, state = optimizer.update(made.layout), made.initial().clone(), {}
    for step in range(steps):
        gradient = made.gradient(parameters, made.batch(step % made.size, step, 5))[1]
        parameters, state = update.at(step)(parameters, gradient, state)
    return parameters


TASKS = {
    "mlp": (classes(deep), 2),
    "cnn": (classes(convolutions, shape=(1, 6, 6)), 2),
    "weight decay": (classes(deep, l2=0.1), 1),
    "NoPeek": (replace(classes(deep), distance_correlation={"1": 0.5}), 2),
    "frozen at first": (replace(classes(deep), unfreeze={"0": 3, "4": 2}), 2),
}


@pytest.mark.slow
@pytest.mark.parametrize("last", [0, 1])
@pytest.mark.parametrize("optimizer", [ADAM, SGD, Optimizer("adafactor")], ids=lambda each: each.name)
@pytest.mark.parametrize("name", TASKS)
def test_clients_in_turn_equal_training_of_the_whole_model(name, optimizer, last):
    task, cut = TASKS[name]
    expected = whole(training(task, 3, unequal=True), optimizer)
    *clients, server = split(training(task, 3, unequal=True), optimizer=optimizer, cut=cut, last=last)
    assert_same(clients, [expected] * 3)
    assert len(server) < len(expected)


@pytest.mark.slow
@pytest.mark.parametrize("last", [0, 1])
@pytest.mark.parametrize("unequal", [False, True])
def test_clients_in_parallel_equal_synchronous_training(unequal, last):
    made = partial(training, classes(deep), unequal=unequal)
    expected, _ = train(synchronous_sgd, made(2), optimizer=ADAM, steps=STEPS, batch=5)
    assert_same(split(made(2), parallel=True, last=last)[:2], expected)
    expected, _ = train(synchronous_sgd, made(5), optimizer=SGD, steps=STEPS, batch=5)
    torch.testing.assert_close(split(made(5), optimizer=SGD, parallel=True, last=last)[0], expected[0])


@pytest.mark.integration
@pytest.mark.parametrize("parallel", [False, True])
@pytest.mark.parametrize("step", [1, 4, STEPS])
def test_a_resumed_run_ends_with_the_same_bits(step, parallel):
    before, after = Memory(), None
    ends = split(training(size=3), cut=1, parallel=parallel, simulator={"recorder": before})
    after = Memory(before, step)
    assert_same(split(training(size=3), cut=1, parallel=parallel, simulator={"recorder": after}), ends)
    assert set(before.kept) == {(rank, done) for rank in range(4) for done in range(1, STEPS + 1)}


@pytest.mark.integration
@pytest.mark.usefixtures("shared_tensors")
def test_gives_the_same_bits_with_aliasing_checks():
    for settings in ({}, {"parallel": True}, {"last": 1, "parallel": True}, {"last": 1}):
        ends = split(training(classes(deep), 3), **settings)
        assert_same(split(training(classes(deep), 3), simulator={"check_aliasing": True}, **settings), ends)


@pytest.mark.integration
@pytest.mark.parametrize("codec", [Fp16(), Qsgd(), TopK(0.5)], ids=str)
def test_activations_go_through_codecs(codec):
    made = partial(training, classes(deep), 2)
    ends, exact = split(made(), Exchange(codec), last=1), split(made(), last=1)
    assert not torch.equal(ends[0], exact[0])
    assert (ends[0] - exact[0]).norm() < (exact[0] - made().initial()).norm()


def test_noise_changes_what_the_server_sees():
    made = partial(training, classes(deep), 2)
    assert not torch.equal(split(made(), noise=0.1)[0], split(made())[0])


def test_labels_reach_the_server_only_if_it_has_the_last_layer():
    made = training(classes(deep), 2)
    given = {"optimizer": ADAM, "steps": 2, "batch": 5}
    for last, lacking in ((0, False), (1, True)):
        program = partial(split_learning, training=made, exchange=Exchange(), last=last, **given)
        memory = Memory()
        simulate(program, 3, recorder=memory)
        assert (memory.losses[2, 1] != memory.losses[2, 1]) == lacking


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"optimizer": Optimizer("sgd", {"lr": 0.1}, clip_norm=1.0)}, "`clip_norm` needs the gradient of the whole"),
        ({"exchange": Exchange(ErrorFeedback(TopK()))}, "leave out `error_feedback`"),
        ({"exchange": Exchange(aggregator=median)}, "the aggregator `median` can't be used with"),
        ({"size": 1}, "needs a client and a server, got 1 worker"),
    ],
)
def test_impossible_settings_are_refused(settings, says):
    given = {"optimizer": SGD, "parallel": False, "last": 0, "exchange": None, "size": 4} | settings
    size, exchange = given.pop("size"), given.pop("exchange")
    with pytest.raises(RecipeError, match=says):
        make_plan(partial(split_learning, **given), size, exchange=exchange)


def normalised():
    layers = [nn.Conv2d(1, 4, 3, padding=1), nn.BatchNorm2d(4), nn.ReLU(inplace=True), nn.Conv2d(4, 3, 3, stride=2)]
    return nn.Sequential(*layers, nn.BatchNorm2d(3), nn.Flatten(), nn.Linear(12, 3))


class Residual(nn.Module):
    """Layers that are not made in the order of their use, and a parameter without a layer."""

    def __init__(self):
        super().__init__()
        self.head, self.scale = nn.Linear(4, 3), nn.Parameter(torch.ones(4))
        self.stem, self.block, self.norm = nn.Linear(6, 4), nn.Linear(4, 4), nn.BatchNorm1d(4)

    def forward(self, x):
        x = self.stem(x).relu()
        return self.head(self.norm(x + self.block(x)).flatten(1) * self.scale)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "settings"),
    [
        (classes(normalised, shape=(1, 6, 6)), {"cut": 2}),
        (classes(normalised, shape=(1, 6, 6)), {"cut": 3, "last": 1}),
        (classes(normalised, shape=(1, 6, 6)), {"cut": 2, "last": 3}),
        (classes(Residual), {"cut": 2}),
        (classes(Residual), {"cut": 2, "last": 1}),
    ],
)
def test_residual_connections_and_running_statistics_are_trained_as_in_the_whole_model(task, settings):
    expected = whole(training(task, 3))
    *clients, _ = split(training(task, 3), **settings)
    assert_same(clients, [expected] * 3)
    expected, _ = train(synchronous_sgd, training(task, 2), optimizer=ADAM, steps=STEPS, batch=5)
    assert_same(split(training(task, 2), parallel=True, **settings)[:2], expected)


class Bypass(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.b, self.c = nn.Linear(6, 3), nn.Linear(3, 3), nn.Linear(3, 3)

    def forward(self, x):
        x = self.a(x)
        return self.c(self.b(x)) + x


@pytest.mark.parametrize(
    ("task", "settings", "says"),
    [
        (classes(deep), {"cut": 5}, "the model has 5 layers: without the first 5, none is left"),
        (classes(deep), {"cut": 4, "last": 1}, "without the first 4 and the last 1, none is left"),
        (classes(deep), {"cut": 3, "last": 1}, "no layer of 3 has a parameter to train"),
        (
            classes(Bypass),
            {"cut": 2},
            "can't be cut after `b`, .*\nhint: choose another `cut`, among these layers: a, b, c",
        ),
        (replace(classes(deep), distance_correlation={"2": 1.0}), {"cut": 2}, '`2` is not among.*\nhint: "1" = 1.0'),
    ],
)
def test_models_that_cannot_be_cut_are_refused(task, settings, says):
    with pytest.raises(QuorateError, match=says):
        split(training(task, 2), **settings)


def recipe_of(folder, **program):
    (folder / "blobs.py").write_text(TASK)
    program = {"name": "split_learning", "steps": 20, "batch": 8} | program
    sgd = {"name": "sgd", "lr": 0.03, "momentum": 0.9}
    changes = {"task": {"name": "blobs.py:blobs"}, "program": program, "optimizer": sgd, "distance_correlation": None}
    return write_recipe(folder, changes | {"cluster": {"seconds_per_sample": "1 ms"}}, "split_learning")


@pytest.mark.slow
@pytest.mark.parametrize("parallel", [False, True])
@pytest.mark.parametrize("last", [0, 1])
def test_a_simulated_client_that_vanishes_loses_only_its_own_batches(parallel, last, tmp_path):
    path = recipe_of(tmp_path, parallel=parallel, last=last, steps=60)
    whole = tomllib.loads(path.read_text())
    whole["cluster"]["event"] = [{"kind": "crash", "at": "100 ms", "ranks": [1]}]
    path.write_text(tomli_w.dumps(whole))
    log = []
    done = runs.simulate(load(path), 4, tmp_path / "run", log=log.append)
    (event,) = (line for line in log if not line.startswith("accuracy: "))
    assert event.endswith("rank 1 left; 3 workers continue")
    assert done["steps"] == 60
    assert done["loss"] < 0.6  # log(3) = 1.1 is chance


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_real_clients_that_keep_their_labels_give_the_simulated_bits(tmp_path):
    recipe = load(recipe_of(tmp_path, parallel=True, last=1))
    simulated, real = runs.simulate(recipe, 4, tmp_path / "a"), runs.processes(recipe, 4, tmp_path / "b")
    for name in ("parameters_sha256", "bytes", "accuracy"):
        assert real[name] == simulated[name]


@pytest.mark.slow
@pytest.mark.processes
def test_a_killed_client_loses_only_its_own_batches(tmp_path):
    recipe, run = recipe_of(tmp_path, steps=80), tmp_path / "run"
    words = ("run", recipe, "--workers", 4, "--out", run, "--json")
    with started(*words, SECONDS_PER_LOSS=0.05, TMPDIR=tmp_path) as process:
        until(has_checkpoint(run))
        kill(workers(run)[1])
        out, err = process.communicate(timeout=200)
    assert process.returncode == 0, err
    assert result(out)["steps"] == 80
    assert result(out)["loss"] < 0.6
