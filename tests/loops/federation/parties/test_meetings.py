"""How the parties' steps use their links, and what happens to a step that loses a party; on a virtual clock."""

from __future__ import annotations

from collections import deque
from itertools import pairwise
from statistics import median

import pytest
import torch
from torch import nn

import quorate
from quorate.programs.rounds.messages import Term, Total

pytestmark = pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")
ENTRIES, SECONDS, RATE = 40_000, 0.1, 200_000  # a budget of 4 bits


def make_target(party):
    return torch.randn(ENTRIES, generator=torch.Generator().manual_seed(party))


def pull(machine, federation, steps=30, before_step=lambda step: None, **settings):
    """Move towards this party's target, and return the weights and the times of all steps."""
    model = nn.ParameterList([torch.zeros(ENTRIES)])
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    target = make_target(machine.number)
    noise = torch.Generator().manual_seed(10 + machine.number)
    objects = {"scheduler": [], "sampler": [], "scaler": []}
    settings.setdefault("secure_aggregation", False)
    weights, times = [], []
    with quorate.distributed(
        model, optimizer, "auto", federation=federation, samples=10, workers=3, **objects, **settings
    ):
        for step in range(steps):
            machine.sleep(SECONDS)
            before_step(step)
            model[0].grad = model[0].detach() - target + 0.3 * torch.randn(ENTRIES, generator=noise)
            quorate.set_denominator(1, samples=1)
            optimizer.step()
            weights.append(model[0].detach().clone())
            times.append(machine.now())
    return weights, times


def find_error(weights, parties):
    mean = torch.stack([make_target(each) for each in parties]).mean(0)
    return float((weights - mean).norm() / mean.norm())


@pytest.mark.slow
def test_totals_return_while_later_parts_of_the_gradients_leave(world):
    machines = [world.start(pull, party, rate=RATE, steps=50) for party in range(3)]
    world.heard = deque()
    (weights, times), *others = world.run()
    sent = sum(packet.count_bytes() for party, packet in world.heard if not party and isinstance(packet.header, Term))
    received = sum(each.count_bytes() for each in machines[0].received if isinstance(each.header, Total))
    one_after_the_other = (sent + received) / RATE / len(times)
    assert median(after - before for before, after in pairwise(times)) - SECONDS < 0.75 * one_after_the_other
    assert all(each[-1].equal(weights[-1]) for each, _ in others)
    assert find_error(weights[-1], range(3)) < 0.15


@pytest.mark.integration
def test_equal_shared_gradients_are_not_taken_for_equal_batches(world):
    machines = [world.start(pull, party, steps=12) for party in range(3)]
    world.run()
    assert not any(getattr(packet.header, "same_batch", False) for each in machines for packet in each.received)


@pytest.mark.slow
def test_the_rounds_that_bring_the_server_up_to_date_take_little_of_a_slow_link(world):
    for party in range(3):
        world.start(pull, party, rate=RATE, steps=80)
    world.run()
    first, second, *_ = world.rounds
    assert second.step - first.step > 30


@pytest.mark.slow
def test_a_step_has_no_update_if_a_party_leaves_between_its_parts(world):
    machines = [world.start(pull, party, rate=RATE, steps=60) for party in range(3)]

    def lose_later_parts(packet):
        header = packet.header
        if isinstance(header, Term) and header.step == 5 and header.part == 1:
            world.after(0.04, machines[2].kill)
        return packet

    machines[2].tamper = lose_later_parts
    (first, _), (second, _) = world.run()
    sums = [each.header.parties for each in machines[0].received if isinstance(each.header, Total)]
    assert {2, 3} <= set(sums)
    assert first[5].equal(first[4])
    assert not first[6].equal(first[5])
    assert all(one.equal(other) for one, other in zip(first, second, strict=True))
    assert find_error(first[-1], range(2)) < 0.15


@pytest.mark.slow
def test_a_party_that_has_missed_totals_adds_no_term_before_the_roll_is_called_again(world):
    for party in range(2):
        world.start(pull, party, steps=80, timeout=20)
    late = world.start(pull, 2, steps=80, timeout=20, before_step=lambda step: step == 10 and late.sleep(23))
    world.heard = deque()
    weights = world.run()[0][0]
    terms = [packet.header for party, packet in world.heard if party == 2 and isinstance(packet.header, Term)]
    old = {each.sequence for each in terms if each.topic == "step" and each.step == 10}
    answers = [each.header for each in late.received if isinstance(each.header, Total) and each.header.sequence in old]
    assert answers
    assert all(each.calls_roll and not each.parties for each in answers)
    assert find_error(weights[-1], range(3)) < 0.2
