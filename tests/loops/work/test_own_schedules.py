from __future__ import annotations

import pytest
import torch
from torch.optim import lr_scheduler as schedulers

from quorate.loops.work.own_schedules import find_length

SCHEDULES = {
    "cosine": (lambda each: schedulers.CosineAnnealingLR(each, 1234), 1234),
    "one cycle": (lambda each: schedulers.OneCycleLR(each, 0.1, total_steps=1234), 1233),
    "linear": (lambda each: schedulers.LambdaLR(each, lambda step: max(0, min(step / 50, 1 - step / 1234))), 1234),
    "milestones": (lambda each: schedulers.MultiStepLR(each, [600, 1200]), 600),
    "warm-up and cosine": (
        lambda each: schedulers.SequentialLR(
            each, [schedulers.LinearLR(each, total_iters=34), schedulers.CosineAnnealingLR(each, 1200)], [34]
        ),
        1234,
    ),
    "constant": (lambda each: schedulers.LambdaLR(each, lambda step: 1), 0),
}


@pytest.mark.parametrize("name", SCHEDULES)
def test_the_length_of_a_schedule_is_found_without_changing_it(name):
    make, length = SCHEDULES[name]
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1, momentum=0.9)
    scheduler = make(optimizer)
    before = (scheduler.last_epoch, dict(optimizer.param_groups[0]))
    assert find_length(scheduler) == length
    assert (scheduler.last_epoch, optimizer.param_groups[0]) == before
