"""What "auto" chooses with a server, for links whose rates are known."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import quorate
from quorate.programs._rounds.messages import Pace
from tests.runs.own_loop.federation.scripts import count_up

ENTRIES = 8 * 1024
BYTES = ENTRIES / 4 + ENTRIES / 256 * 8  # of the whole model in `int2`, with scales of float64
STEP = 0.1
pytestmark = pytest.mark.filterwarnings("ignore:another process has begun with the same batch")


def start(world, number, model_steps, steps=120, **settings):
    """Start a worker whose link carries the model's changes in so many steps."""
    own = {"program": "auto", "count": steps, "steps": steps, "copies": 1024, "rate": BYTES / STEP / model_steps}
    return world.start(count_up, number, **own, **settings)


@pytest.mark.parametrize(("model_steps", "least", "most"), [(0.01, 2, 2), (0.5, 2, 2), (3, 4, 6), (10, 12, 16)])
def test_fragments_are_as_frequent_as_the_link_allows_and_nobody_waits(world, model_steps, least, most):
    for number in range(2):
        start(world, number, model_steps, workers=2)
    (columns, _), _ = world.run()
    middle = world.rounds[40:-1]
    assert {each.pace for each in middle} == {middle[0].pace}
    assert least <= middle[0].pace.cycle <= most
    assert middle[-1].time - middle[0].time == pytest.approx(STEP * (middle[-1].step - middle[0].step), rel=0.01)
    assert columns[:2].tolist() == pytest.approx([60, 60], rel=0.02)  # no step is lost in a change of the pace


def test_a_long_round_trip_gets_a_longer_cycle(world):
    for number in range(2):
        start(world, number, 0.01, workers=2, latency=2.5 * STEP)
    world.run()
    assert 6 <= world.rounds[-2].pace.cycle <= 8


def test_the_choice_follows_a_slow_link_that_joins_and_leaves(world):
    start(world, 0, 0.1, steps=400)
    slow = start(world, 1, 3, steps=400, at=3.0)
    world.at(33.0, slow.kill)
    world.run()
    cycles = {each.step: each.pace.cycle for each in world.rounds}
    assert (cycles[25], cycles[390]) == (2, 2)
    assert cycles[320] >= 4
    assert sum("streaming_sgd, 2 fragments, one every step" in line for line in world.machines[0].lines) == 2


@pytest.mark.parametrize(
    ("kind", "workers", "boost", "stretch"),
    [
        (torch.optim.AdamW, 1, 1, 1.5),
        (torch.optim.AdamW, 2, 1.41, 1.5),
        (torch.optim.AdamW, 6, 2, 1.5),
        (torch.optim.SGD, 4, 1, 1),
    ],
)
def test_adam_steps_at_a_raised_rate_that_the_script_does_not_see(world, kind, workers, boost, stretch):
    def train(machine, **settings):
        model = nn.Linear(2, 2)
        optimizer = kind(model.parameters(), 0.01, weight_decay=0.1)
        group = optimizer.param_groups[0]
        seen = []
        with quorate.distributed(model, optimizer, "auto", steps=16, workers=workers, **settings):
            optimizer.register_step_pre_hook(lambda *_: seen.append((group["lr"], group["weight_decay"])))
            for _ in range(16):
                machine.sleep(STEP)
                model(torch.full((2,), 1.0 + machine.number)).sum().backward()
                optimizer.step()
                assert (group["lr"], group["weight_decay"]) == (0.01, 0.1)
        return seen[-1]

    for number in range(workers):
        world.start(train, number)
    assert world.run()[0] == pytest.approx((0.01 * boost * stretch, 0.1 / boost))
    assert (f"{boost:g} times yours" in world.machines[0].lines[-1]) == (boost != 1)


def train_by_adam(machine, seconds=STEP, steps=150, **settings):
    model = nn.Linear(8, 1024, bias=False, dtype=torch.float64)
    optimizer = torch.optim.Adam([nn.init.zeros_(model.weight)])
    with quorate.distributed(model, optimizer, "auto", steps=steps, **settings):
        for _ in range(steps):
            machine.sleep(seconds)
            model.weight.grad = torch.ones_like(model.weight)
            optimizer.step()


def test_the_raised_rate_follows_the_workers_and_their_speeds(world):
    world.start(train_by_adam, 0)
    world.at(6.0, world.start(train_by_adam, 1, at=2.0).kill)
    world.start(train_by_adam, 2, at=9.0, seconds=4.1 * STEP)
    world.run()
    boosts = {each.step: each.pace.boost for each in world.rounds}
    # Weights of 4/5 and 1/5 reduce the variance as 1 / (16/25 + 1/25) equal workers do.
    assert [boosts[each] for each in (15, 55, 85, 145)] == pytest.approx([1, 2**0.5, 1, (25 / 17) ** 0.5], rel=0.09)


@pytest.mark.parametrize("link", [{"rate": BYTES / STEP / 10}, {"seconds": 0.002, "latency": 0.02}])
def test_a_long_cycle_limits_the_raised_rate(world, link):
    for number in range(3):
        world.start(train_by_adam, number, steps=80, workers=3, **link)
    world.run()
    assert "rate" in link or world.rounds[-2].pace.fragments <= 8 < world.rounds[-2].pace.cycle
    assert {each.pace.boost for each in world.rounds if each.pace.cycle > 8} == {1.42}


def test_the_choice_forgets_a_slow_link_at_once_when_its_worker_leaves(world):
    start(world, 0, 0.1, workers=2)
    world.at(6.0, start(world, 1, 6, workers=2).kill)
    world.run()
    cycles = {each.step: each.pace.cycle for each in world.rounds}
    assert cycles[55] >= 8
    assert cycles[80] == 2


def test_a_liar_does_not_make_the_rounds_rare(world):
    def claim_a_slow_link(packet):
        if packet.header.kind != "update":
            return packet
        return packet._replace(header=packet.header.model_copy(update={"download": 1.0, "step_seconds": 1e-6}))

    machines = [start(world, number, 0.1, steps=40, workers=3, aggregator="median") for number in range(3)]
    machines[1].tamper = claim_a_slow_link
    world.run()
    assert world.rounds[-2].pace.cycle == 2


def test_a_worker_that_waits_for_the_end_learns_of_a_new_pace(world):
    settings = {"program": "auto", "steps": 300, "workers": 2, "codec": "identity", "copies": 64}
    world.start(count_up, 0, count=286, **settings)
    last = world.start(count_up, 1, count=299, **settings)
    world.at(29.65, lambda: setattr(world.server._chooser, "choose", lambda *_: Pace(number=9, period=1, fragments=3)))
    (first, _), (second, _) = world.run(until=60)
    assert world.rounds[-1].pace.number == 9
    assert last.result[1] == 299
    assert torch.equal(first, second)


@pytest.mark.parametrize("way", ["up", "down"])
def test_the_slower_direction_of_a_link_decides(world, way):
    def carry_slowly(machine, carry):
        def call(own, *args):
            machine.rate = BYTES / STEP / (10 if own == way else 0.01)
            carry(own, *args)

        return call

    start(world, 0, 0.01, workers=2)
    machine = start(world, 1, 0.01, workers=2)
    machine.carry = carry_slowly(machine, machine.carry)
    world.run()
    assert 12 <= world.rounds[-2].pace.cycle <= 16


def test_workers_of_nearly_equal_speeds_end_their_steps_together(world):
    for number, seconds in enumerate((STEP, 1.02 * STEP)):
        start(world, number, 0.5, workers=2, seconds=seconds)
    assert [made for _, made in world.run()] == [120, 120]
    assert not any(each.late for each in world.rounds)


def test_a_fast_worker_waits_at_most_a_small_share_of_its_time(world):
    for number, seconds in enumerate((STEP, 1.4 * STEP)):
        start(world, number, 6, workers=2, seconds=seconds)
    world.run()
    first, last = world.rounds[10], world.rounds[-3]
    assert 1.02 < (last.time - first.time) / (last.step - first.step) / STEP < 1.05


def test_a_shorter_cycle_that_the_link_has_not_carried_is_not_tried_again_soon(world):
    machines = [start(world, number, 0.01, steps=200, workers=2) for number in range(2)]
    world.at(3.0, lambda: [setattr(each, "rate", BYTES / STEP / 3) for each in machines])
    world.at(6.0, lambda: [setattr(each, "rate", BYTES / STEP / 0.01) for each in machines])
    world.run()
    slowed = next(each.step for each in world.rounds[20:] if each.pace.cycle > 2)
    assert all(each.pace.cycle > 2 for each in world.rounds if slowed <= each.step < slowed + 30)
    assert world.rounds[-2].pace.cycle == 2


@pytest.mark.parametrize("claim", [{"delay": 100.0}, {"delay": 1e-6}, {"step_seconds": 100.0}, {"speed": 0.0}])
def test_a_liars_times_change_no_cycle(world, claim):
    machines = [start(world, number, 3, steps=60, workers=3, aggregator="median", codec="int2") for number in range(3)]
    machines[1].tamper = lambda packet: (
        packet._replace(header=packet.header.model_copy(update=claim)) if packet.header.kind == "update" else packet
    )
    world.run()
    assert 4 <= world.rounds[-2].pace.cycle <= 8
