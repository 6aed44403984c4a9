from __future__ import annotations

from functools import partial

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.core.mesh import Mesh
from quorate.core.prng import Rand
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan
from quorate.programs.pipeline import pipeline
from quorate.programs.schedules.one_f_one_b import one_f_one_b
from quorate.programs.schedules.zbv import zbv
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.splitting.divided_training import DividedTraining
from tests.commands import write_recipe
from tests.programs.pipelines import STEPS, deep, same, staged, transformer, whole
from tests.programs.recorders import Memory
from tests.tiny import FREE

SGD = Optimizer("sgd", {"lr": 0.1, "momentum": 0.9})


def grouped(task, mesh, exchange=None, recorder=None, **settings):
    """Train by workers that divide layers; return the whole parameters by name."""
    size = mesh.data * (mesh.stage or 1) * mesh.within
    training = DividedTraining(task, iid, mesh.data, Rand(1))
    given = {"optimizer": SGD, "steps": STEPS, "batch": 8, "mesh": mesh} | settings
    parts = Simulator(size, FREE, check_aliasing=True, recorder=recorder).run(
        lambda node: pipeline(node, training, exchange or Exchange(), **given)
    )
    found = {}
    for part in parts:
        for name, view in part.layout.views(part.parameters).items():
            if (entries := part.entries.get(name.removeprefix("model."))) is None:
                assert torch.equal(found.setdefault(name, view), view), f"workers differ in {name}"
                continue
            dim, ranges, length = entries
            joined = found.setdefault(name, view.new_empty([*view.shape[:dim], length, *view.shape[dim + 1 :]]))
            for (start, stop), own in zip(ranges, view.split([b - a for a, b in ranges], dim), strict=True):
                joined.narrow(dim, start, stop - start).copy_(own)
    return found


def assert_close(one, other, atol=1e-6):
    assert one.keys() == other.keys()
    for name in other:
        torch.testing.assert_close(one[name], other[name], atol=atol, rtol=0, msg=lambda text, at=name: f"{at}: {text}")


@pytest.mark.slow
@pytest.mark.parametrize("make", [deep, transformer])
@pytest.mark.parametrize(
    ("mesh", "schedule"),
    [
        (Mesh(within=2), one_f_one_b),
        (Mesh(within=3, shares=(3, 1, 2)), one_f_one_b),
        (Mesh(within=2, data=2), one_f_one_b),
        (Mesh(within=2, stage=2), one_f_one_b),
        (Mesh(within=2, stage=2, data=2, shares=(2, 1)), zbv),
    ],
)
def test_workers_that_divide_layers_train_as_one_that_has_them(make, mesh, schedule):
    assert_close(grouped(make(), mesh, schedule=schedule), whole(make(), mesh.data, optimizer=SGD))


@pytest.mark.integration
def test_running_statistics_are_those_of_one_worker():
    one, other = grouped(deep(normalised=True), Mesh(within=2), steps=1), staged(deep(normalised=True), 1, steps=1)
    names = [name for name in other if "running" in name or "tracked" in name]
    assert_close({name: one[name] for name in names}, {name: other[name] for name in names})


@pytest.mark.integration
def test_dropout_is_that_of_one_worker():
    assert_close(grouped(transformer(0.4), Mesh(within=2)), staged(transformer(0.4), 1, optimizer=SGD))


@pytest.mark.integration
@pytest.mark.parametrize("normalised", [False, True])
def test_the_norm_of_all_shares_is_clipped_but_no_running_statistics(normalised):
    clipping = Optimizer("sgd", {"lr": 0.5}, clip_norm=0.1)
    one, other = grouped(deep(normalised), Mesh(within=2), optimizer=clipping), whole(deep(normalised), 1, 4, clipping)
    assert_close(one, other, 1e-4 if normalised else 1e-6)  # statistics of 2 samples amplify rounding errors


@pytest.mark.slow
@pytest.mark.parametrize("local_steps", [1, 2])
def test_what_all_workers_hold_stays_equal_if_copies_compress_their_updates(local_steps):
    exact, coarse = (
        grouped(transformer(), Mesh(within=2, data=2), Exchange(codec), local_steps=local_steps)
        for codec in (Exchange().codec, Int8())
    )
    assert_close(coarse, exact, atol=0.05)


@pytest.mark.integration
def test_a_resumed_run_ends_with_the_same_bits():
    before = Memory()
    ends = grouped(transformer(), Mesh(within=2, stage=2, shares=(2, 1)), recorder=before)
    assert same(grouped(transformer(), Mesh(within=2, stage=2, shares=(2, 1)), recorder=Memory(before, 1)), ends)


def test_optimizers_that_need_whole_layers_are_refused():
    with pytest.raises(RecipeError, match="`lamb` needs whole layers"):
        make_plan(partial(pipeline, optimizer=Optimizer("lamb"), steps=1, mesh=Mesh(within=2)), 4)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_simulated_and_real_workers_end_with_the_same_bits(tmp_path):
    task = {"name": "digits", "hidden": 32}
    recipe = load(write_recipe(tmp_path, {"task": task}, "parallel/within_layers"))
    simulated, real = runs.simulate(recipe, 4, tmp_path / "simulated"), runs.processes(recipe, 4, tmp_path / "real")
    assert real["parameters_sha256"] == simulated["parameters_sha256"]
    assert real["bytes"] == simulated["bytes"]
