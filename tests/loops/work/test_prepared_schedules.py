from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR

import quorate
from quorate.core.errors import QuorateError
from quorate.loops.script.distributed_checkpoints import CLOCK_KEY
from quorate.loops.work.prepared_schedules import follow_processes


def resume(make, before, now):
    """Return the optimizer of a run of 240 steps that was saved after 100, as Accelerate would load it."""

    def create(processes):
        optimizer = torch.optim.SGD([torch.zeros(1)], 1.0)
        return optimizer, make(optimizer, 240 * processes)

    saved = create(before)
    saved[0].step()
    for _ in range(100 * before):
        saved[1].step()
    optimizer, scheduler = create(now)
    optimizer.load_state_dict(saved[0].state_dict())
    scheduler.load_state_dict(saved[1].state_dict())
    prepared = SimpleNamespace(scheduler=scheduler, step_with_optimizer=True, split_batches=False)
    follow_processes(SimpleNamespace(_schedulers=[prepared], num_processes=now), 100, lambda _: None)
    optimizer.step()
    for _ in range(20 * now):
        scheduler.step()
    return optimizer


@pytest.mark.parametrize(("before", "now"), [(2, 2), (2, 3), (1, 2), (4, 2)])
def test_a_linear_schedule_has_one_machines_rate_with_any_number_of_processes(before, now):
    optimizer = resume(lambda each, length: LambdaLR(each, lambda calls: 1 - calls / length), before, now)
    assert optimizer.param_groups[0]["lr"] == pytest.approx(1 - 120 / 240)


def test_a_schedule_that_loads_its_length_resumes_only_with_the_same_number():
    assert resume(CosineAnnealingLR, 2, 2).param_groups[0]["lr"] == pytest.approx(0.5)
    with pytest.raises(QuorateError, match="saved with 2 calls in each step"):
        resume(CosineAnnealingLR, 2, 3)


@pytest.mark.parametrize("loads_within", [False, True])
def test_a_single_process_continues_the_schedule_of_two_also_after_its_own_checkpoint(loads_within):
    model = torch.nn.Linear(1, 1)

    def create(processes):
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        return optimizer, LambdaLR(optimizer, lambda calls: 1 - calls / (40 * processes))

    def train_alone(states):
        optimizer, scheduler = create(1)

        def load_state():
            optimizer.load_state_dict(states[0])
            scheduler.load_state_dict(states[1])

        prepared = SimpleNamespace(scheduler=scheduler, step_with_optimizer=True, split_batches=False)
        accelerator = SimpleNamespace(_schedulers=[prepared], num_processes=1, load_state=load_state, save_state=None)
        if not loads_within:
            accelerator.load_state()
        with quorate.distributed(model, optimizer, "auto", accelerator=accelerator):
            if loads_within:
                accelerator.load_state()
            for _ in range(10):
                optimizer.step()
                scheduler.step()
        return optimizer.state_dict(), scheduler.state_dict()

    optimizer, scheduler = create(2)
    optimizer.step()
    for _ in range(2 * 10):
        scheduler.step()
    optimizer.param_groups[0][CLOCK_KEY] = {"time": 10}
    states = optimizer.state_dict(), scheduler.state_dict()
    for steps in (20, 30):
        states = train_alone(states)
        assert states[0]["param_groups"][0]["lr"] == pytest.approx(1 - steps / 40)
