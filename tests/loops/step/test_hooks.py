from __future__ import annotations

from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import torch

from quorate.loops.step.hooks import StepHooks

STEP = ["begin", "update", "restore", "script's hook", "end"]


class Recording(torch.optim.Optimizer):
    """Lists the parts of its steps. The loop around them adds 1 to a closure's loss."""

    def __init__(self, stack):
        super().__init__([torch.zeros(1)], {})
        self.events = []
        self.script_hook = self.register_step_post_hook(lambda *_: self.events.append("script's hook"))
        self.hooks = StepHooks(self, self.enclose, stack)

    def enclose(self, closure):
        self.events.append("begin")
        try:
            yield closure and (lambda: closure() + 1)
        finally:
            self.events.append("restore")
        yield None
        self.events.append("end")

    def step(self, closure=None, scale=1, depth=0):
        if depth:  # the hooks run again, as for `super().step()`
            self.step(closure, depth=depth - 1)
        self.events.append("update")
        return closure and scale * closure()

    def retry(self):
        self.step()


class Scaler:
    def step(self, optimizer, *args, is_finite):
        return optimizer.step(*args) if is_finite else None


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


@pytest.fixture
def optimizer(stack):
    return Recording(stack)


def test_the_scripts_earlier_hook_runs_between_the_update_and_the_end_of_the_step(optimizer, stack):
    optimizer.step()
    optimizer.step()
    stack.close()
    optimizer.step()
    assert optimizer.events == [*STEP, *STEP, "update", "script's hook"]


def test_the_closure_is_replaced_and_other_arguments_are_kept(optimizer):
    assert optimizer.step(lambda: 4) == 5
    assert optimizer.step(lambda: 4, 3) == 15
    assert optimizer.step(lambda: 4, scale=3) == 15
    assert optimizer.step(closure=lambda: 4, scale=3) == 15


def test_a_step_without_a_closure_gets_no_further_argument(stack):
    class WithoutClosure(Recording):
        def step(self):
            return 5

    assert WithoutClosure(stack).step() == 5


def test_nested_calls_are_one_step(optimizer):
    optimizer.script_hook.remove()
    for _ in range(2):
        optimizer.step(depth=2)
    assert optimizer.events == 2 * ["begin", "update", "update", "update", "restore", "end"]


def test_steps_that_another_method_of_the_optimizer_makes_are_not_nested(stack):
    class Sharpness(Recording):
        def second_step(self):
            self.step()

    optimizer = Sharpness(stack)
    optimizer.second_step()
    optimizer.second_step()
    assert optimizer.events == 2 * STEP


@pytest.mark.parametrize("depth", [0, 1])
def test_a_failed_step_is_undone_before_the_next_one(optimizer, depth):
    with pytest.raises(ZeroDivisionError):
        optimizer.step(lambda: 1 / 0, depth=depth)
    optimizer.retry()
    assert optimizer.events == ["begin", "update", "restore", *STEP]


def test_a_failed_step_is_undone_at_the_end_of_the_loop(optimizer, stack):
    with pytest.raises(ZeroDivisionError):
        optimizer.step(lambda: 1 / 0)
    stack.close()
    assert optimizer.events == ["begin", "update", "restore"]


def test_only_hooks_that_are_registered_afterwards_are_later(optimizer, stack):
    second = StepHooks(optimizer, optimizer.enclose, stack)
    assert optimizer.hooks.has_later_hooks
    assert not second.has_later_hooks


def test_each_call_of_a_scaler_for_this_optimizer_is_one_step(optimizer, stack):
    scaler = Scaler()
    optimizer.hooks.count_skipped_steps(scaler, stack)
    for _ in range(2):
        assert scaler.step(optimizer, lambda: 4, is_finite=True) == 5
    for given in (optimizer, SimpleNamespace(optimizer=optimizer), Recording(stack)):
        scaler.step(given, is_finite=False)
    assert optimizer.events == 2 * STEP + 2 * ["begin", "restore", "end"]
