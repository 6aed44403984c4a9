"""Learning rates on a GPU, which the host reads one step late."""

from __future__ import annotations

import pytest
import torch
from torch.optim.lr_scheduler import LambdaLR

from quorate.loops.federation.worker import own_schedule
from quorate.loops.federation.worker.own_schedule import OwnSchedule
from quorate.loops.federation.worker.schedules import Schedules
from quorate.loops.findings import Findings
from quorate.loops.step.shared_rates import QueuedRates, read_rates
from quorate.programs.rounds.messages import Schedule


class HostRates(QueuedRates):
    def __init__(self, optimizers):
        self._copy = torch.tensor(read_rates(optimizers), dtype=torch.float64)
        self._wait = lambda: None


@pytest.fixture
def optimizer(monkeypatch):
    monkeypatch.setattr(own_schedule, "queue_rates", HostRates)
    return torch.optim.SGD([{"params": [torch.zeros(1)]}, {"params": [torch.zeros(1)], "lr": 0.0}], 1.0)


def follow_scheduler(optimizer, factor, steps):
    """Return the schedule before the last of some steps of the run; the script calls its scheduler between them."""
    scheduler = LambdaLR(optimizer, factor)
    own = OwnSchedule([optimizer], [scheduler], 0)
    for made, step in enumerate(steps):
        if made:
            optimizer.step()
            scheduler.step()
        assert not own.observe(step, made, is_first=not made)
    return own


def test_after_its_first_three_steps_a_worker_sees_a_set_rate_one_step_late(optimizer):
    own = OwnSchedule([optimizer], [], 20)
    noticed = []
    known = []
    for step, rate in enumerate([1, 1, 2, 2, 3, 3, 3]):
        optimizer.param_groups[0]["lr"] = rate
        if own.observe(step, 20 + step, is_first=not step):
            noticed.append(step)
        known.append(own.known.step)
    assert (noticed, known) == ([2, 5], [0, 1, 2, 2, 3, 4, 5])


def test_an_update_describes_the_last_step_whose_rates_have_arrived(optimizer):
    schedules = Schedules([optimizer], list, 1, 1, Findings(), print)
    for step in range(6):
        optimizer.param_groups[0]["lr"] = 10 - step
        schedules.begin_step(step, step, None)
    assert schedules.describe() == Schedule(step=4, made=4, rates=(6, 0), is_by_hand=True)


@pytest.mark.parametrize("move", ["take_over", "catch_up", "reach_position"])
def test_the_rates_after_a_move_to_the_runs_place_are_known_at_once(optimizer, move):
    own = follow_scheduler(optimizer, lambda step: 100 - step, range(5))
    common = Schedule(step=3, rates=(70, 0), numbers={"0.last_epoch": 30, "0._step_count": 31}, calls=(1,))
    arguments = [common, own.last] if move == "take_over" else [common]
    getattr(own, move)(*arguments)
    assert (own.known.step, tuple(own.known.rates)) == (4, (69, 0))


@pytest.mark.parametrize(
    ("rates", "steps", "is_exhausted"),
    [
        # The last rate is read only if twice the last decline for each further step would pass 0.
        ([8, 5, -1], 1, True),
        ([9, 6, -1], 1, False),
        ([20, 17, -1], 3, True),
        ([21, 18, -1], 3, False),
        ([0, 0, -1], 1, True),
        ([8, 5, 0], 1, False),
    ],
)
def test_a_negative_rate_is_looked_for_only_near_zero(optimizer, rates, steps, is_exhausted):
    own = follow_scheduler(optimizer, lambda calls: [50, 50, 50, *rates][min(calls, 5)], [*range(5), 4 + steps])
    assert own.is_exhausted() == is_exhausted
