"""Workers with a clock whose machines, links or data differ."""

from __future__ import annotations

import pytest
import torch

import quorate
from quorate.programs.scaling import rule
from tests.loops.federation.virtual import World, count_models
from tests.loops.roles import is_computed
from tests.loops.work.scripts import Noise

FOUR_BITS = 513 * 4 / 8


def work(machine, federation, seconds=1.0, steps=260):
    run = Noise(machine.number, steps, lambda: machine.sleep(seconds), weight_decay=0.1)
    with quorate.distributed(run.model, run.optimizer, "auto", federation=federation, workers=5, steps=steps):
        for _ in quorate.split_work(range(steps)):
            run.step()
    return machine.now(), run.model[0].tolist()


def start(monkeypatch, rate=FOUR_BITS, **settings):
    world = World(monkeypatch)
    world.start(work, 0, rate=FOUR_BITS)
    world.start(work, 1, rate=FOUR_BITS)
    world.start(work, 2, rate=rate, **settings)
    world.start(work, 3, rate=FOUR_BITS)
    world.start(work, 4, rate=FOUR_BITS)
    return world


pytestmark = pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")


@pytest.mark.slow
def test_a_thin_link_gets_fewer_results_and_the_others_keep_their_pace(monkeypatch):
    world = start(monkeypatch, FOUR_BITS / 10)
    (seconds, first), _, (_, thin), *_ = world.run()
    assert first == thin
    assert seconds < 260 / 2.1
    assert world.rounds[-2].pace.cycle == 2
    assert world.count_steps()[2] > world.count_steps()[0] / 2
    assert len(world.machines[2].received) < len(world.machines[0].received) / 3
    assert sum(getattr(each.header, "used", ()) == (0, 1) for each in world.machines[2].received) >= 2
    assert count_models(world.machines[2]) == 1
    assert any("`w2` has a slow link" in each for each in world.lines)


@pytest.mark.slow
@pytest.mark.parametrize("event", ["leaders die", "link recovers", "link breaks", "server restarts"])
def test_a_follower_gets_through_changes(monkeypatch, event):
    world = start(monkeypatch, FOUR_BITS / 10)
    thin = world.machines[2]
    actions = {
        "leaders die": lambda: [each.kill() for each in world.machines if each is not thin],
        "link recovers": lambda: setattr(thin, "rate", 4 * FOUR_BITS),
        "link breaks": lambda: thin.cut(3),
        "server restarts": lambda: world.crash(3),
    }
    world.at(30, actions[event])
    results = world.run()
    assert thin.result[1] == world.server.model.tensors["parameters"][:512].tolist()
    assert not world.list_faults()
    assert any("`w2` has a slow link" in each for each in world.lines)
    if event == "link recovers":
        assert results[2][0] < results[0][0] + 1


@pytest.mark.slow
def test_a_slow_worker_counts_by_its_steps(monkeypatch):
    decisions = []
    decide = rule.decide

    def record_decision(*arguments):
        decisions.append(decide(*arguments))
        return decisions[-1]

    monkeypatch.setattr(rule, "decide", record_decision)
    world = start(monkeypatch, seconds=4.0)
    (seconds, _), *_ = world.run()
    assert 4.1 < decisions[-3].worth < 4.3
    assert 260 / 4.25 < seconds < 260 / 2.1
    assert not any(each.pace.skew for each in world.rounds)


def fit_own_target(machine, federation):
    model = torch.nn.ParameterList([torch.zeros(512)])
    optimizer = torch.optim.Adam(model.parameters(), 0.02)
    generator = torch.Generator().manual_seed(machine.number)
    target = 3.0 * (torch.arange(512) % 3 == machine.number)
    with quorate.distributed(model, optimizer, "auto", federation=federation, workers=3, steps=340):
        for _ in quorate.split_work(range(340)):
            if is_computed():
                machine.sleep(1.0)
            optimizer.zero_grad()
            (model[0] - target - 0.3 * torch.randn(512, generator=generator)).square().sum().backward()
            optimizer.step()
    return model[0].mean().item()


@pytest.mark.slow
def test_gradients_are_not_shared_if_they_would_not_fit_into_the_free_memory(monkeypatch):
    monkeypatch.setattr("quorate.programs.local_steps.skew.free_memory", lambda _: 7 * 4 * 512)
    world = World(monkeypatch)
    for number in range(3):
        world.start(fit_own_target, number, rate=2 * FOUR_BITS)
    world.run()
    assert world.rounds[-1].pace.skew
    assert not any(each.pace.shares_gradients for each in world.rounds)
    assert sum("too little free memory" in each for each in world.lines) == 1


@pytest.mark.slow
def test_adam_finds_the_minimum_of_the_mean_loss_and_not_the_majoritys(monkeypatch):
    world = World(monkeypatch)
    for number in range(3):
        world.start(fit_own_target, number, rate=2 * FOUR_BITS)
    mean, *_ = world.run()
    assert mean == pytest.approx(1.0, abs=0.1)
    assert world.rounds[-1].pace.shares_gradients
    assert any("give `samples=len(dataset)`" in each for each in world.machines[0].lines)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("beta", "aggregator", "says"), [(0.9, "median", "or some workers lie"), (0.99, "mean", "assumes that they don't")]
)
def test_a_server_says_when_it_cannot_correct_different_data(monkeypatch, beta, aggregator, says):
    def fit(machine, federation):
        model = torch.nn.ParameterList([torch.zeros(512)])
        optimizer = torch.optim.Adam(model.parameters(), 0.02, (beta, 0.999))
        own = torch.randn(512, generator=torch.Generator().manual_seed(machine.number))
        with quorate.distributed(model, optimizer, "auto", federation=federation, workers=3, aggregator=aggregator):
            for _ in range(90):
                machine.sleep(1.0)
                model[0].grad = own.clone()
                optimizer.step()

    world = World(monkeypatch)
    for number in range(3):
        world.start(fit, number, rate=4 * FOUR_BITS)
    world.run()
    assert sum(says in each for each in world.lines) == 1
    assert not any(each.pace.skew for each in world.rounds)
