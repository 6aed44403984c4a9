"""What "auto" chooses with a server, for links whose rates are known."""

from __future__ import annotations

import random

import pytest
import torch
from torch import nn

import quorate
from quorate.programs.rounds.messages import Pace
from tests.loops.federation.scripts import count_up

ENTRIES = 8 * 1024
BYTES = ENTRIES / 4 + ENTRIES / 256 * 8  # of the whole model in `int2`, with scales of float64
STEP = 0.1


def start(world, number, model_steps, steps=120, **settings):
    """Start a worker whose link carries the model's changes in so many steps."""
    own = {"program": "auto", "count": steps, "steps": steps, "copies": 1024, "rate": BYTES / STEP / model_steps}
    if "aggregator" not in settings:
        own["codec"] = "int2"
    return world.start(count_up, number, **own | settings)


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize(("model_steps", "is_coarse"), [(0.01, False), (10, True)])
def test_a_slow_link_gets_the_coarse_codec_unless_the_user_has_named_one(world, model_steps, is_coarse):
    for number in range(2):
        start(world, number, model_steps, workers=2, codec=None)
    (columns, _), (other, _) = world.run()
    assert world.rounds[-2].pace.is_coarse == is_coarse
    assert world.rounds[-2].pace.cycle <= 8
    assert torch.equal(columns, other)
    assert columns[:2].tolist() == pytest.approx([60, 60], rel=0.02)


@pytest.mark.slow
def test_a_first_step_that_takes_a_hundred_times_as_long_does_not_change_the_choice(world):
    for number in range(2):
        start(world, number, 3, steps=60, workers=2, seconds=lambda made: STEP if made else 100 * STEP)
    world.run()
    cycles = {each.pace.cycle for each in world.rounds[:-1] if each.pace.number}
    assert 4 <= min(cycles) <= max(cycles) <= 6  # as with even steps


@pytest.mark.integration
def test_a_long_round_trip_gets_a_longer_cycle(world):
    for number in range(2):
        start(world, number, 0.01, workers=2, latency=2.5 * STEP)
    world.run()
    assert 6 <= world.rounds[-2].pace.cycle <= 8


@pytest.mark.slow
def test_the_choice_follows_a_slow_link_that_joins_and_leaves(world):
    start(world, 0, 0.1, steps=400)
    slow = start(world, 1, 3, steps=400, at=3.0)
    world.at(33.0, slow.kill)
    world.run()
    cycles = {each.step: each.pace.cycle for each in world.rounds}
    assert (cycles[25], cycles[390]) == (2, 2)
    assert cycles[320] >= 4
    assert sum("streaming_sgd, 2 fragments" in line for line in world.machines[0].lines) == 2


@pytest.fixture(autouse=True)
def take_differences_for_noise(monkeypatch):
    """These tests give each worker a constant gradient, which stands for noise with a known agreement."""
    monkeypatch.setattr("quorate.programs.rounds.different_data.find_skew", lambda *_: 0.0)


def train_own_entries(machine, kind, steps=60, shared_from=None, **settings):
    """Give this worker's entries a gradient, and those of worker 0 from a step on; return the optimizer's settings."""
    model = nn.Linear(8, 8, bias=False, dtype=torch.float64)
    optimizer = kind([nn.init.zeros_(model.weight)], 0.01, weight_decay=1e-9)
    group = optimizer.param_groups[0]
    seen = []
    with quorate.distributed(model, optimizer, steps=steps, **{"program": "auto", "codec": "identity"} | settings):
        optimizer.register_step_pre_hook(lambda *_: seen.append((group["lr"] / 0.01, group["weight_decay"] / 1e-9)))
        for step in range(steps):
            machine.sleep(STEP)
            model.weight.grad = torch.zeros_like(model.weight)
            model.weight.grad[machine.number if shared_from is None or step < shared_from else 0] = 1
            optimizer.step()
            assert (group["lr"], group["weight_decay"]) == (0.01, 1e-9)
    return seen


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "workers", "boost", "stretch"),
    [
        (torch.optim.AdamW, 1, 1, 5 / 3),
        (torch.optim.AdamW, 4, 4**0.7, 5 / 3),
        (torch.optim.RMSprop, 2, 2**0.7, 1),
        (torch.optim.SGD, 2, 1, 1),
        (torch.optim.Adadelta, 4, 1, 1),
    ],
)
def test_independent_changes_get_a_raised_rate_that_the_script_does_not_see(world, kind, workers, boost, stretch):
    for number in range(workers):
        world.start(train_own_entries, number, kind=kind, steps=100, workers=workers)
    factor, decay = world.run()[0][-1]
    assert factor == pytest.approx(boost * stretch, rel=0.02)
    assert decay == pytest.approx(1 / boost if kind is torch.optim.AdamW else 1, rel=0.02)
    assert ("adaptive rate" in world.machines[0].lines[-1]) == (kind in (torch.optim.AdamW, torch.optim.RMSprop))


@pytest.mark.integration
def test_the_rate_falls_back_within_a_few_steps_when_the_changes_agree(world):
    for number in range(4):
        own = {"program": "streaming_sgd", "fragments": 1, "adaptive_rate": True}
        world.start(train_own_entries, number, kind=torch.optim.SGD, workers=4, shared_from=40, **own)
    factors = [each for each, _ in world.run()[0]]
    assert factors[39] > 2.3
    assert factors[47] < 1.1


@pytest.mark.integration
def test_a_newcomer_begins_with_the_raised_rate(world):
    for number in range(3):
        world.start(train_own_entries, number, kind=torch.optim.RMSprop, workers=3)
    world.start(train_own_entries, 3, kind=torch.optim.RMSprop, workers=3, at=4.0)
    assert world.run()[3][0][0] == pytest.approx(3**0.7 / 10, rel=0.1)  # the first step of its warm-up


@pytest.mark.integration
def test_a_restarted_server_keeps_the_raised_rate(world):
    for number in range(3):
        world.start(train_own_entries, number, kind=torch.optim.RMSprop, workers=3)
    world.at(4.0, lambda: world.crash(1.0))
    world.run()
    assert next(each for each in world.rounds if each.time > 5).pace.boost == pytest.approx(3**0.7, rel=0.1)


@pytest.mark.integration
def test_a_long_cycle_raises_the_rate_of_the_common_model_alone(world):
    settings = {"program": "streaming_sgd", "fragments": 1, "interval": 8, "adaptive_rate": True, "steps": 160}
    for number in range(4):
        world.start(train_own_entries, number, kind=torch.optim.RMSprop, workers=4, **settings)
    assert world.run()[0][-1][0] == pytest.approx(1.5)
    assert (world.rounds[-2].pace.cycle, world.rounds[-2].pace.boost) == pytest.approx((8, 4**0.7), rel=0.02)


@pytest.mark.integration
def test_a_robust_aggregator_limits_the_raised_rate(world):
    for number in range(5):
        world.start(train_own_entries, number, kind=torch.optim.RMSprop, workers=5, aggregator="multi_krum")
    world.run()
    assert max(each.pace.boost for each in world.rounds) == 2


@pytest.mark.integration
def test_the_choice_forgets_a_slow_link_at_once_when_its_worker_leaves(world):
    start(world, 0, 0.1, workers=2)
    world.at(6.0, start(world, 1, 6, workers=2).kill)
    world.run()
    cycles = {each.step: each.pace.cycle for each in world.rounds}
    assert cycles[55] >= 8
    assert cycles[80] == 2


@pytest.mark.integration
def test_a_liar_does_not_make_the_rounds_rare(world):
    def claim_a_slow_link(packet):
        if packet.header.kind != "update":
            return packet
        return packet._replace(header=packet.header.model_copy(update={"download": 1.0, "step_seconds": 1e-6}))

    machines = [start(world, number, 0.1, steps=40, workers=3, aggregator="median") for number in range(3)]
    machines[1].tamper = claim_a_slow_link
    world.run()
    assert world.rounds[-2].pace.cycle == 2


@pytest.mark.slow
def test_a_worker_that_waits_for_the_end_learns_of_a_new_pace(world):
    settings = {"program": "auto", "steps": 300, "workers": 2, "codec": "identity", "copies": 64}
    world.start(count_up, 0, count=286, **settings)
    last = world.start(count_up, 1, count=299, **settings)
    world.at(29.65, lambda: setattr(world.server._chooser, "choose", lambda *_: Pace(number=9, period=1, fragments=3)))
    (first, _), (second, _) = world.run(until=60)
    assert world.rounds[-1].pace.number == 9
    assert last.result[1] == 299
    assert torch.equal(first, second)


@pytest.mark.slow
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


@pytest.mark.integration
def test_workers_of_nearly_equal_speeds_end_their_steps_together(world):
    for number, seconds in enumerate((STEP, 1.02 * STEP)):
        start(world, number, 0.5, workers=2, seconds=seconds)
    assert [made for _, made in world.run()] == [120, 120]
    assert not any(each.late for each in world.rounds)


@pytest.mark.integration
def test_a_fast_worker_waits_at_most_a_small_share_of_its_time(world):
    for number, seconds in enumerate((STEP, 1.4 * STEP)):
        start(world, number, 6, workers=2, seconds=seconds)
    world.run()
    first, last = world.rounds[10], world.rounds[-3]
    assert 1.02 < (last.time - first.time) / (last.step - first.step) / STEP < 1.05


@pytest.mark.slow
def test_a_shorter_cycle_that_the_link_has_not_carried_is_not_tried_again_soon(world):
    machines = [start(world, number, 0.01, steps=200, workers=2) for number in range(2)]
    world.at(3.0, lambda: [setattr(each, "rate", BYTES / STEP / 3) for each in machines])
    world.at(6.0, lambda: [setattr(each, "rate", BYTES / STEP / 0.01) for each in machines])
    world.run()
    slowed = next(each.step for each in world.rounds[20:] if each.pace.cycle > 2)
    assert all(each.pace.cycle > 2 for each in world.rounds if slowed <= each.step < slowed + 30)
    assert world.rounds[-2].pace.cycle == 2


@pytest.mark.slow
@pytest.mark.parametrize("claim", [{"delay": 100.0}, {"delay": 1e-6}, {"step_seconds": 100.0}, {"speed": 0.0}])
def test_a_liars_times_change_no_cycle(world, claim):
    machines = [start(world, number, 3, steps=60, workers=3, aggregator="median", codec="int2") for number in range(3)]
    machines[1].tamper = lambda packet: (
        packet._replace(header=packet.header.model_copy(update=claim)) if packet.header.kind == "update" else packet
    )
    world.run()
    assert 4 <= world.rounds[-2].pace.cycle <= 8


@pytest.mark.integration
def test_an_outage_of_the_server_is_not_taken_for_a_slow_link(world):
    for number in range(2):
        world.start(count_up, number, program="auto", count=60, steps=60, workers=2)
    world.at(0.35, lambda: world.crash(8.0))
    world.run()
    assert {each.pace.period for each in world.rounds} == {1}


def start_busy(world, number, model_steps, **settings):
    """Start a worker whose steps and latency vary by themselves, and with a load that changes every second."""
    generator = random.Random(number)
    loads = [generator.lognormvariate(0, 0.4) for _ in range(1000)]
    arrivals = {"up": 0.0, "down": 0.0}

    def draw_seconds(_=None):
        return STEP * loads[int(world.now)] * generator.lognormvariate(0, 0.3)

    def carry_in_order(way, *args):
        sent = max(world.now, machine._free[way])
        machine.latency = max(draw_seconds() / 2, arrivals[way] - sent + 1e-9)
        carry(way, *args)
        arrivals[way] = machine._free[way] + machine.latency

    machine = start(world, number, model_steps, seconds=draw_seconds, **settings)
    carry = machine.carry
    machine.carry = carry_in_order
    return machine


@pytest.mark.slow
@pytest.mark.parametrize("model_steps", [0.3, 3])
@pytest.mark.parametrize("replaced", [0, 5])
def test_noise_and_replaced_workers_rarely_change_the_pace(world, model_steps, replaced):
    for number in range(3):
        start_busy(world, number, model_steps, steps=500, codec=None)
    for number in range(replaced):
        world.at(7 * number + 7, world.machines[number].kill)
        start_busy(world, number + 3, model_steps, steps=500, codec=None, at=7 * number + 8)
    world.run()
    assert next(each.step for each in world.rounds if each.pace.number) <= 12
    assert world.rounds[-2].pace.number <= 3


@pytest.mark.slow
def test_a_lasting_change_of_a_noisy_link_is_followed_in_both_directions(world):
    machines = [start_busy(world, number, 0.3, steps=400) for number in range(2)]
    world.at(5.0, lambda: setattr(machines[1], "rate", BYTES / STEP / 12))
    world.at(17.0, lambda: setattr(machines[1], "rate", BYTES / STEP / 0.3))
    world.at(17.0, lambda: machines[1].cut(0.1))  # a virtual transfer of the model would keep its old rate
    world.run()
    before = next(each for each in world.rounds if each.time > 5)
    slowed = next(each for each in world.rounds if each.time > 5 and each.pace.cycle >= 12)
    assert before.pace.cycle <= 4
    assert slowed.step - before.step <= 60  # the medians of the measurements alone take over 40
    assert world.rounds[-2].pace.cycle <= 6
