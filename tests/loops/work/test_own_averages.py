"""The advice for a moving average names the line that was seen to update it, and ends once it is followed."""

from __future__ import annotations

import copy
import sys
from textwrap import dedent, indent

import pytest
import torch
from torch import nn

import quorate
from tests.loops.work.stand_ins import Worker, run_script

SCRIPT = """
for index in quorate.split_work(range(400)):
    targets = mentor(torch.ones(6))
    with torch.no_grad():
        for each in model.parameters():
            each += 0.01 * torch.randn_like(each)
    step()
"""
FIRST_LINE = 7


def run(lines):
    torch.manual_seed(0)
    worker = Worker(3, model=nn.Linear(6, 4))
    mentor = copy.deepcopy(worker.model).requires_grad_(False)

    def update(decay=0.98):
        for slow, fast in zip(mentor.parameters(), worker.model.parameters(), strict=True):
            slow.data.mul_(decay).add_((1 - decay) * fast.data)

    def update_and_run():
        update()
        return mentor(torch.ones(6))

    def update_by_weight():
        update(0.98 ** quorate.iteration_weight())

    names = {"torch": torch, "quorate": quorate, "model": worker.model, "step": worker.step, "total": 0}
    names |= {"mentor": mentor, "bare": mentor, "shadow": worker.model.weight.detach().clone()}
    names |= {each.__name__: each for each in (update, update_and_run, update_by_weight)}
    with worker.open():
        run_script(SCRIPT + indent(dedent(lines).strip(), "    "), names)
    assert sys.gettrace() is None
    return worker.link.warnings


@pytest.mark.parametrize(
    ("lines", "advice"),
    [
        ("update()", f"in place of `update()` at script.py:{FIRST_LINE}"),
        ("if index > 100:\n    update()", f"in place of `update()` at script.py:{FIRST_LINE + 1}"),
        ("total += quorate.iteration_weight()\nupdate()", f"in place of `update()` at script.py:{FIRST_LINE + 1}"),
        ("shadow = 0.9 * shadow + 0.1 * model.weight.data", f"put its update at script.py:{FIRST_LINE} under"),
        (
            "for slow, fast in zip(bare.parameters(), model.parameters()):\n    slow.lerp_(fast.data, 0.02)",
            f"put its update at script.py:{FIRST_LINE} under",
        ),
        ("keys = update_and_run()", "put its update under"),
        ("shadow.mul_(0.9)\nshadow.add_(0.1 * model.weight.data)", "put its update under"),
    ],
)
def test_a_line_is_named_only_if_it_is_the_whole_update_and_nothing_else(lines, advice):
    (warning,) = run(lines)
    assert advice in warning


@pytest.mark.parametrize(
    "lines",
    [
        "for _ in range(quorate.iteration_weight()):\n    update()",
        "count = quorate.iteration_weight()\nfor _ in range(count):\n    update()",
        "count = quorate.iteration_weight()\ndecay = 0.98**count\nupdate(decay)",
        "update_by_weight()",
        "for _ in range(quorate.iteration_weight()):\n    shadow.mul_(0.9)\n    shadow.add_(0.1 * model.weight.data)",
    ],
)
def test_an_update_that_follows_the_clock_gets_no_advice(lines):
    assert run(lines) == []


@pytest.mark.parametrize(
    "lines",
    ["mentor.load_state_dict(model.state_dict())", "shadow += 0.01 * torch.randn(4, 6)", "shadow = torch.randn(4, 6)"],
)
def test_a_saved_copy_another_network_and_a_batch_are_no_moving_averages(lines):
    assert run(lines) == []
