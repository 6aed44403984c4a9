from __future__ import annotations

import tomllib
from functools import partial

import pytest
import torch

from quorate.attacks.constant import Constant
from quorate.attacks.crash import Crash
from quorate.attacks.label_flip import LabelFlip
from quorate.attacks.sign_flip import SignFlip
from quorate.core.errors import RecipeError, RunError
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan
from quorate.programs.audited_local_sgd import audited_local_sgd
from quorate.programs.local_sgd import local_sgd
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load
from quorate.training.sync_periods.every import every
from tests.commands import RECIPES, metrics, write_recipe
from tests.programs.catalog import assert_same
from tests.programs.coded_runs import SGD, attacked_by
from tests.programs.recorders import StepMetrics
from tests.tiny import simulate, train, training

STEPS, TAU = 11, 3


def run(size=5, *, adversary=None, memory=None, steps=STEPS, **more):
    given = {"optimizer": SGD, "steps": steps, "tau": TAU, "batch": 3, "check": 1.0} | more
    made, exchange = training(size=size), Exchange(adversary=adversary)
    if adversary is not None:
        adversary.poison(made)
    program = partial(audited_local_sgd, training=made, exchange=exchange, **given)
    return simulate(lambda node: program(node), size, recorder=memory or StepMetrics())


@pytest.mark.integration
@pytest.mark.parametrize(("size", "s", "check"), [(1, 0, 1.0), (3, 1, 1.0), (5, 2, 0.3)])
def test_without_an_attack_it_is_local_sgd_and_no_worker_is_faulty(size, s, check):
    recorder, made = StepMetrics(), training(size=size)
    ends = run(size, s=s, check=check, memory=recorder)
    assert {metrics["convicted"] for metrics in recorder.metrics.values() if metrics} == {0}
    period, plain = partial(every, tau=TAU), SGD
    program = partial(local_sgd, optimizer=plain, period=period, steps=TAU, batch=3)
    first = simulate(lambda node: program(node, made, Exchange()), size, recorder=StepMetrics())
    assert torch.allclose(run(size, s=s, check=check, steps=TAU)[0], first[0], atol=1e-6)
    assert_same(ends, [ends[0]] * size)


@pytest.mark.slow
@pytest.mark.parametrize("attack", [SignFlip(), Constant(), LabelFlip()], ids=str)
def test_where_every_period_is_checked_byzantine_workers_change_no_bit_and_are_excluded(attack):
    recorder = StepMetrics()
    ends = run(s=2, adversary=attacked_by(attack, (1, 4), start=4), memory=recorder)
    assert_same(ends, run(s=2))
    assert recorder.kept[0, STEPS][0]["convictions"].tolist() == [0, 1, 0, 0, 1]
    assert recorder.metrics[STEPS]["excluded"] == 2


def test_recomputed_periods_are_counted_and_take_time():
    settings = {"optimizer": SGD, "steps": 6, "tau": 3, "batch": 3, "s": 1, "check": 1.0}
    _, trace = train(audited_local_sgd, training(size=3), **settings)
    assert sum(trace.samples) == 2 * 3 * 6 * 3  # each period is done by its worker and by one that checks it


@pytest.mark.integration
def test_a_crashed_worker_is_not_faulty_and_others_do_its_periods():
    recorder = StepMetrics()
    assert_same(run(s=2, adversary=attacked_by(Crash(), (1, 4), start=4), memory=recorder), run(s=2))
    assert not recorder.kept[0, STEPS][0]["convictions"].any()


@pytest.mark.integration
def test_a_run_can_be_resumed_in_the_middle_of_a_period():
    whole = StepMetrics()
    ends = run(s=2, check=0.4, adversary=attacked_by(SignFlip(), (1,)), memory=whole)
    for step in (4, 6):
        assert_same(run(s=2, check=0.4, adversary=attacked_by(SignFlip(), (1,)), memory=StepMetrics(whole, step)), ends)


def test_more_than_s_byzantine_workers_stop_the_run():
    with pytest.raises(RunError, match="sent wrong results, but s = 1"):
        run(s=1, adversary=attacked_by(SignFlip(), (1, 3)))


def test_refuses_incompatible_settings():
    program = partial(audited_local_sgd, optimizer=SGD, steps=3, s=2)
    with pytest.raises(RecipeError, match="2 Byzantine workers of 4 can't be outvoted"):
        make_plan(program, 4)
    with pytest.raises(RecipeError, match=r"leave out \[\[codec\]\]"):
        make_plan(program, 5, exchange=Exchange(TopK(0.1)))


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(240)
def test_real_processes_under_attack_have_the_bits_of_the_simulation(tmp_path):
    whole = tomllib.loads((RECIPES / "robust" / "audited_local_sgd.toml").read_text())
    changes = {
        "workers": 3,
        "program": whole["program"] | {"steps": 20, "s": 1, "check": 1.0},
        "adversary": {"ranks": [1]},
    }
    recipe = load(write_recipe(tmp_path, {**whole, **changes}))
    simulated = runs.simulate(recipe, 3, tmp_path / "simulated")
    real = runs.processes(recipe, 3, tmp_path / "real")
    assert real["parameters_sha256"] == simulated["parameters_sha256"]
    assert metrics(tmp_path / "real")[-1]["excluded"] == 1
