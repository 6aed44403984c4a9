"""What a replacement continues: the run's data, the scale of its optimizer, and the steps of a worker that leaves."""

from __future__ import annotations

import random
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader

import quorate
from quorate.core.prng import Rand
from quorate.loops.federation.wire import Rejected
from quorate.loops.federation.worker import draws
from quorate.loops.federation.worker.preemption import Preemption
from quorate.loops.script import search
from quorate.loops.script.script_objects import ScriptObjects
from quorate.loops.script.seeds import list_seeds
from quorate.programs.rounds.member import Member
from quorate.programs.rounds.messages import Cursor, Hello
from quorate.programs.rounds.shares import Shares
from tests.loops.federation.machines import require_same
from tests.loops.federation.scripts import count_up
from tests.loops.roles import is_computed

pytestmark = pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")
ITEMS = 90


class Stream:
    def __iter__(self):
        return iter(range(ITEMS))


DATA = {
    "list": lambda: list(range(ITEMS)),
    "loader": lambda: DataLoader(range(ITEMS), shuffle=True),
    "own generator": lambda: DataLoader(range(ITEMS), shuffle=True, generator=torch.Generator().manual_seed(0)),
    "stream": Stream,
}


def read_items(machine, make, seen, epochs=1, **settings):
    """Note each epoch and item. The clock gains nothing, so three workers have all items after a third of a pass."""
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    data = make()
    settings |= {"period": 2, "steps": epochs * ITEMS, "codec": "identity", "sampler": [data]}
    with quorate.distributed(model, optimizer, "local_sgd", **settings):
        for epoch in range(epochs):
            for item in quorate.split_work(data):
                if is_computed():
                    machine.sleep(0.1)
                    seen.append((epoch, int(item)))
                optimizer.step()


@pytest.mark.slow
@pytest.mark.parametrize("kind", DATA)
def test_replacements_continue_in_the_runs_epoch_and_data(world, kind):
    seen = []
    start = partial(world.start, read_items, make=DATA[kind], seen=seen, epochs=2, workers=3)
    for number in range(3):
        world.at(10.55, start(number).kill)
        start(3 + number, at=11.0)
    world.run()
    second = [item for epoch, item in seen if epoch == 1]
    assert len(set(second[: ITEMS + 9])) == ITEMS  # the killed workers had not sent their last items
    assert len(seen) - len(second) < 3 * (ITEMS + 5)


@pytest.mark.slow
@pytest.mark.parametrize("loses_server", [False, True])
@pytest.mark.parametrize("has_spare", [False, True])
def test_the_share_of_a_lost_worker_is_taken_over_by_one_that_is_running(world, has_spare, loses_server):
    seen = []
    start = partial(world.start, read_items, make=DATA["list"], seen=seen, workers=2)
    start(0)
    world.at(1.05, start(1).kill)
    if has_spare:
        start(2, at=0.5)
    if loses_server:
        world.at(1.05, partial(world.crash, 0.1, keeps_folder=False))
    world.run()
    assert len(set(seen[: ITEMS + 20])) >= ITEMS - 4 * loses_server  # a new server guesses the lost worker's place


@pytest.mark.integration
def test_a_worker_whose_share_was_given_away_does_not_repeat_it(world):
    seen = [[], []]
    first = world.start(read_items, 0, make=DATA["list"], seen=seen[0])
    world.at(1.05, partial(first.cut, 1.5))
    world.start(read_items, 1, at=1.5, make=DATA["list"], seen=seen[1])
    world.run()
    assert len({*seen[0][25:45]} & {*seen[1][15:35]}) < 12


@pytest.mark.parametrize(
    ("loaders", "is_refused"),
    [
        ([], False),
        ([DataLoader(range(4))], False),
        ([DataLoader(range(400))], True),
        ([DataLoader(range(400), shuffle=True)], False),
    ],
)
def test_a_replacement_that_would_leave_samples_out_stops_and_the_next_goes_on(world, monkeypatch, loaders, is_refused):
    monkeypatch.setattr(search, "find_loaders", lambda: loaders)
    settings = {"program": "local_sgd", "period": 2, "count": 6, "steps": 12}
    for number in range(2):
        world.start(count_up, number, at=number, **settings)
    world.start(count_up, 2, at=2, accept=["repeated samples"], **settings)
    world.run(raises=False)
    assert ["begins its data anew" in str(each.error) for each in world.machines] == [False, is_refused, False]
    assert world.count_steps() == {0: 6, 2 if is_refused else 1: 6}


@pytest.mark.parametrize("make", [np.random.default_rng, np.random.RandomState, random.Random])
def test_a_given_generator_of_numpy_or_python_gets_a_new_seed(make):
    def draw(script_seed, worker):
        generator = make(script_seed)
        draws.reseed_samplers(list_seeds(ScriptObjects(sampler=generator).list_samplers()), Rand(worker))
        return generator.random()

    assert len({draw(0, 1), draw(0, 1), draw(0, 2), draw(1, 1)}) == 3


@pytest.mark.integration
def test_a_fresh_adam_causes_no_spike(world):
    def create():
        model = nn.Linear(32, 1, bias=False)
        nn.init.constant_(model.weight, 0.3)
        return model, torch.optim.Adam(model.parameters(), 0.01)

    def take_step(model, optimizer, step):
        """Return the expected loss of a regression, whose least is 1."""
        x = torch.randn(64, 33, generator=torch.Generator().manual_seed(step))
        model.weight.grad = (x[:, 1:] @ model.weight.data.T + 0.05 * x[:, :1]).T @ x[:, 1:] / 64
        optimizer.step()
        return 1 + float(model.weight.data.square().sum()) / 0.05**2

    def work(machine, end, federation):
        model, optimizer = create()
        settings = {"period": 10, "steps": 240, "codec": "identity", "overlap": 0}
        with quorate.distributed(model, optimizer, "local_sgd", federation=federation, **settings) as loop:
            return [take_step(model, optimizer, step) for step in range(loop.steps, end)]

    def train_alone(resets):
        model, optimizer = create()
        for step in range(160):
            take_step(model, optimizer, step)
        if resets:
            optimizer.state.clear()
        return max(take_step(model, optimizer, step) for step in range(160, 240))

    for number, end in enumerate((160, 200, 240)):
        world.start(work, number, at=10 * number, end=end)
    _, second, third = world.run()
    assert train_alone(resets=True) > 2
    assert max(second + third) == pytest.approx(train_alone(resets=False), abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"codec": {"name": "random_k", "ratio": 0.5}, "downlink": "identity"},
        {"codec": "identity", "secure_aggregation": True},
    ],
)
def test_workers_continue_with_the_other_numbers_that_a_new_server_gives_them(world, settings):
    def replace_server():
        for each in world.machines:
            each.next_number = (each.number + 1) % 3
        world.crash(1.0, keeps_folder=False)

    for number in range(3):
        world.start(
            count_up, number, program="local_sgd", period=2, count=60, steps=60, workers=3, overlap=0, **settings
        )
    world.at(1.15, replace_server)
    columns = [each for each, _ in world.run()]
    require_same(columns)
    assert columns[0][:3].tolist() == pytest.approx([20] * 3, abs=2)
    assert columns[0][3:].abs().max() < 1e-3


@pytest.mark.integration
@pytest.mark.parametrize(
    "settings",
    [{"program": "local_sgd", "period": 10}, {"program": "streaming_sgd"}, {"program": "auto", "steps": 18}],
)
def test_a_worker_hands_in_all_its_steps_after_sigterm_and_the_run_goes_on(world, monkeypatch, settings):
    def has_signal(_=None):
        return world.current.number == 0 and world.now > 1.65

    monkeypatch.setattr(Preemption, "is_fatal", property(has_signal))
    monkeypatch.setattr(Preemption, "seconds", property(lambda _: world.now - 1.65 if has_signal() else None))
    leaving = world.start(count_up, 0, count=99, codec="identity", **settings)
    following = world.start(count_up, 1, at=5, count=1, codec="identity", **settings)
    world.run(raises=False)
    assert leaving.error.code == 143
    assert following.result[0][:2].tolist() == pytest.approx([17, 1])


@pytest.mark.parametrize("cause", ["refusal", "error without a server", "error"])
def test_a_worker_saves_the_model_unless_a_server_has_it(world, tmp_path, monkeypatch, cause):
    def lose_server():
        world.judge = lambda _: Rejected(why="no", is_final=True)
        world.crash(0.0 if cause == "refusal" else 100.0)

    monkeypatch.chdir(tmp_path)
    worker = world.start(count_up, 0, program="local_sgd", period=5, count=99, seconds=lambda made: ([0.1] * 14)[made])
    if cause != "error":
        world.at(1.25, lose_server)
    world.run(raises=False)
    files = list(Path().glob("quorate-*-step-10.safetensors"))
    assert [float(load_file(each)["weight"][0, 0]) for each in files] == pytest.approx([10] * (cause != "error"))
    assert all(each.name in f"{worker.error} {worker.lines}" for each in files)


@pytest.mark.integration
def test_what_scripts_with_masks_log_after_the_end_arrives_as_a_mean(world):
    def work(machine, **settings):
        model = nn.Linear(8, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with quorate.distributed(model, optimizer, "local_sgd", steps=2, secure_aggregation=True, **settings):
            for _ in range(2):
                model(torch.randn(8)).backward()
                optimizer.step()
            machine.sleep(10 * machine.number)
            quorate.log({"test": machine.number**2, f"own {machine.number}": 1})

    world.heard = []
    for number in range(3):
        world.start(work, number)
    world.run()
    assert world.last_values == pytest.approx({"test": 5 / 3}, abs=1e-4)
    assert sum("the last `own" in each for each in world.lines) == 3
    reports = [each.header.report for _, each in world.heard if each.header.kind == "update"]
    assert not any(each and each.values for each in reports)


def test_a_newcomer_gets_the_share_that_is_furthest_behind():
    member = Member(Hello(process=1), is_fresh=True)
    Shares(3, dict(enumerate([Cursor(0, 2, 1), Cursor(1, 1, 5), Cursor(2, 1, 9)])), {1: member}).welcome(member)
    assert member.offer == Cursor(1, 1, 5)
