"""Faulty and hanging workers, and healthy ones that must not be taken for them, on a virtual clock."""

from __future__ import annotations

import math
import random
from functools import cache

import pytest
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import cross_entropy

import quorate
from quorate.core.errors import RunError
from quorate.programs.rounds.outliers import Outliers, Size
from tests.loops.federation import histories
from tests.loops.federation.scripts import count_up
from tests.loops.federation.virtual import World

pytestmark = pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")
STREAM = {"program": "streaming_sgd", "fragments": 2}


def train_with_faults(machine, steps_of_faults=(), value=1e6, **settings):
    left = set(steps_of_faults)

    def before_step(model, step):
        machine.sleep(0.1)
        if step in left:
            left.remove(step)
            model.weight.data[1, 2] = value

    return histories.train(machine.number, before_step, 0.15, steps=80, **settings)


@pytest.mark.slow
@pytest.mark.parametrize("value", [1e3, math.nan])
@pytest.mark.parametrize(("program", "workers"), [(STREAM, 1), (STREAM, 3), (histories.PROGRAMS[2], 2)])
def test_a_jump_of_one_weight_is_left_out_and_its_worker_goes_on(world, program, workers, value):
    for number in range(workers):
        world.start(train_with_faults, number, steps_of_faults=[40] * (not number), value=value, **program)
    assert histories.compute_loss(world.run()[0]) < 1.05
    assert world.list_faults() == [0]
    assert 0 in world.rounds[-1].steps
    assert sum("reloads the run's model" in line for line in world.machines[0].lines) == 1


@pytest.mark.integration
def test_the_updates_that_a_worker_has_sent_before_it_knew_of_its_fault_are_no_further_faults(world):
    def script(machine, **settings):
        def before_step(model, step):
            machine.sleep(0.1 if machine.number else 0.02)
            if (step, machine.number) == (20, 0):
                model.weight.data += 1e4

        return histories.train(machine.number, before_step, steps=40, **settings)

    for number in range(3):
        world.start(script, number, program="streaming_sgd", fragments=4, overlap=4, workers=3)
    assert world.run()[0].abs().max() < 10
    assert world.list_faults() == [0]


@pytest.mark.integration
def test_without_a_ratio_no_finite_update_is_left_out(world):
    world.start(train_with_faults, 0, steps_of_faults=[40], outlier_ratio=None, **STREAM)
    assert histories.compute_loss(world.run()[0]) > 1e6


@pytest.mark.integration
def test_a_machine_that_keeps_failing_ends_and_its_invitation_stays_valid(world):
    world.start(train_with_faults, 0, **STREAM)
    broken = world.start(train_with_faults, 1, steps_of_faults=range(20, 80), **STREAM)
    world.start(train_with_faults, 1, at=5.0, **STREAM)
    healthy, _, successor = world.run(raises=False)
    assert isinstance(broken.error, RunError)
    assert "reloaded the run's model 3 times" in broken.error.problem
    assert torch.equal(healthy, successor)
    assert histories.compute_loss(healthy) < 1.05


@pytest.mark.integration
def test_rare_faults_never_end_a_worker(world):
    world.start(train_with_faults, 0, steps_of_faults=range(10, 70, 12), value=math.inf, **STREAM)
    world.run()
    assert world.list_faults() == [0] * 5


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"overlap": 1}, {"aggregator": "median"}])
def test_a_worker_that_hangs_is_named_and_left_behind_until_it_steps_again(world, settings):
    settings = settings | STREAM | {"count": 60, "steps": 60, "workers": 4, "codec": "identity"}
    world.start(count_up, 0, seconds=lambda step: 45.0 if step == 5 else 1.0, **settings)
    for number in range(1, 4):
        world.start(count_up, number, seconds=1.0, **settings)
    world.run()
    assert [each[:2] for each in world.problems] == [(0, "stalled"), (0, "recovered")]
    assert world.now < 75
    assert 0 in world.rounds[-1].steps


@pytest.mark.integration
def test_long_steps_and_long_rounds_are_no_stall(world):
    for number, seconds in enumerate((20.0, 45.0)):
        world.start(count_up, number, program="local_sgd", period=4, count=16, steps=16, workers=2, seconds=seconds)
    world.run()
    assert not world.problems


def learn(outliers, *sizes):
    for _ in range(4):
        assert not outliers.find(dict(enumerate(sizes)), 0.0, 1)
    return outliers


@pytest.mark.parametrize(
    ("usual", "now", "found"),
    [
        ((1, 1, 1), (11, 1, 1), {0}),
        ((1, 1, 1), (9, 1, 1), set()),
        ((1, 1, 1), (50, 50, 50), set()),  # as after a rise of the rate
        ((5, 1, 1), (40, 1, 1), set()),
        ((1, 5, 5), (40, 5, 5), set()),
        ((1,), (99,), set()),
        ((1,), (101,), {0}),
    ],
)
def test_an_outlier_is_far_from_the_others_and_from_its_own_history(usual, now, found):
    outliers = learn(Outliers(10), *map(Size, usual))
    assert outliers.find(dict(enumerate(map(Size, now))), 0.0, 1).keys() == found


def test_one_fault_does_not_excuse_the_next_but_a_jump_that_all_repeat_is_usual():
    outliers = learn(Outliers(10), Size(1), Size(1))
    assert [outliers.find({worker: Size(1000)}, 0.0, 1) for worker in (0, 1, 0, 1)] == [{0: 1}, {1: 1}, {}, {}]


def test_a_change_may_grow_with_the_rate_and_a_small_one_is_harmless():
    assert not learn(Outliers(10), Size(1, 1e-4)).find({0: Size(500, 1e-2)}, 0.0, 1)
    assert not learn(Outliers(10), Size(1e-6)).find({0: Size(0.01)}, 0.02, 1)


@cache
def read_digits():
    images, labels = load_digits(return_X_y=True)
    return torch.tensor(images).float(), torch.tensor(labels)


MODELS = (
    lambda: nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10)),
    lambda: nn.Sequential(nn.Unflatten(1, (1, 8, 8)), nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), *create_head(144)),
    lambda: nn.Sequential(nn.Embedding(64 * 17, 4), nn.LayerNorm(4), *create_head(256)),  # with rare tokens
)
OPTIMIZERS = (
    lambda parameters: torch.optim.AdamW(parameters, 0.01),
    lambda parameters: torch.optim.Adam(parameters, 0.001),
    lambda parameters: torch.optim.SGD(parameters, 0.05, momentum=0.9),
    lambda parameters: torch.optim.SGD(parameters, 0.2),
)
SCHEDULES = (
    lambda step: 1.0,
    lambda step: min(step / 30, (100 - step) / 70),
    lambda step: 1e-4 if step < 25 else 1.0,
    lambda step: (1 + math.cos(math.pi * (step % 35) / 35)) / 2,
)


def create_head(inputs):
    return nn.ReLU(), nn.Flatten(), nn.Linear(inputs, 10)


def train_on_digits(machine, seed, classes, scale, seconds, **settings):
    common = random.Random(seed)
    torch.manual_seed(seed)
    model = common.choice(MODELS)()
    optimizer = common.choice(OPTIMIZERS)(model.parameters())
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, common.choice(SCHEDULES))
    images, labels = read_digits()
    rows = torch.isin(labels, torch.tensor(classes)).nonzero().flatten()
    images = images.long() + 17 * torch.arange(64) if isinstance(model[0], nn.Embedding) else images * scale / 16
    with quorate.distributed(model, optimizer, steps=100, scheduler=schedule, outlier_ratio=10, **settings) as loop:
        while not loop.is_over:
            machine.sleep(seconds)
            batch = rows[torch.randint(len(rows), (16,))]
            optimizer.zero_grad()
            cross_entropy(model(images[batch]), labels[batch]).backward()
            optimizer.step()
            schedule.step()


def has_false_alarm(seed):
    """Run two to five workers, in half of the runs with two classes and a brightness of their own."""
    draws = random.Random(-seed - 1)
    program = draws.choice([{"program": "auto"}, *histories.PROGRAMS, {"program": "diloco", "period": 10}])
    with pytest.MonkeyPatch.context() as monkeypatch:
        world = World(monkeypatch, store_every=1000)
        for number in range(draws.randint(2, 5)):
            own = {"classes": range(10), "scale": 1.0, "seconds": draws.choice([0.1, 0.1, 0.13, 0.4])}
            if seed % 2:
                own |= {"classes": draws.sample(range(10), 2), "scale": draws.choice([0.5, 1.0, 2.0])}
            at = draws.choice([0.0, 0.0, 0.0, 5.0]) if number else 0.0
            world.start(train_on_digits, number, at=at, seed=seed, **own, **program)
        world.run()
    return bool(world.list_faults())


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_healthy_runs_with_skewed_data_and_warm_up_rarely_have_an_update_left_out():
    runs = 200 if histories.ALL_CASES else 12
    alarms = list(filter(has_false_alarm, range(runs)))
    print(f"{len(alarms)} of {runs} runs have a false alarm: {alarms}")
    assert len(alarms) <= runs // 100
