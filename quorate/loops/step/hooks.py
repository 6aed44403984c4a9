"""Encloses each `optimizer.step()` in a generator, so that one function can show a whole step."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch.optim import Optimizer

from quorate.core.torch_internals import is_last_pre_hook, run_post_hook_first
from quorate.loops.script.distributed_checkpoints import IS_MAKING_TEMPLATE
from quorate.loops.script.frames import is_within_step
from quorate.loops.script.hooks import replace_methods
from quorate.loops.script.search import is_or_wraps

Closure = Callable[[], Any]
Step = Generator[Closure | None]
"""Yields twice: the closure with which the optimizer then updates, and None before the script's post-hooks run."""


class StepHooks:
    """The hooks on one optimizer.

    Args:
        run_step: Takes the script's closure.
        stack: Removes the hooks when it is closed.
    """

    def __init__(self, optimizer: Optimizer, run_step: Callable[[Closure | None], Step], stack: ExitStack) -> None:
        self._optimizer = optimizer
        self._run_step = run_step
        self._step: Step | None = None
        self._nested = 0  # PyTorch runs the hooks again if a subclass calls `super().step()`
        self._count = 0
        self.is_compiled = False
        """Whether the present step runs within `torch.compile`."""
        untraced: Any = torch.compiler.disable
        stack.callback(self._abandon)
        stack.enter_context(optimizer.register_step_pre_hook(self._note_compiler))
        self._pre_hook = stack.enter_context(optimizer.register_step_pre_hook(untraced(self._begin)))
        first = stack.enter_context(optimizer.register_step_post_hook(untraced(self._end_update)))
        run_post_hook_first(optimizer, first.id)
        stack.enter_context(optimizer.register_step_post_hook(untraced(self._end)))

    @property
    def has_later_hooks(self) -> bool:
        """Whether other hooks run between the first part of the step and the update."""
        return not is_last_pre_hook(self._optimizer, self._pre_hook.id)

    def count_skipped_steps(self, scaler: Any, stack: ExitStack) -> None:
        """Run a step without an update if a `GradScaler` skips one; the script counts it, too."""
        stack.enter_context(replace_methods(scaler, step=partial(self._step_scaled, scaler.step)))

    def _step_scaled(self, step: Callable[..., Any], optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        count = self._count
        result = step(optimizer, *args, **kwargs)
        if self._count == count and is_or_wraps(optimizer, self._optimizer):
            for _ in self._run_step(None):
                pass
        return result

    def _note_compiler(self, *_: Any) -> None:
        """Unlike the other hooks, this one is traced, since only traced code can tell."""
        self.is_compiled = torch.compiler.is_compiling()

    def _begin(self, _: Optimizer, args: Any, kwargs: Any) -> Any:
        if IS_MAKING_TEMPLATE.get():
            return None
        if self._step is not None and is_within_step(self._optimizer):  # if not, its last step has raised an error
            self._nested += 1
            return None
        self._abandon()
        self._count += 1
        self._step = self._run_step(kwargs.get("closure", args[1] if len(args) > 1 else None))
        closure = next(self._step)
        if closure is None:
            return None
        if "closure" in kwargs:
            return args, {**kwargs, "closure": closure}
        return (args[0], closure, *args[2:]), kwargs

    def _end_update(self, *_: Any) -> None:
        if self._step is not None and not self._nested:
            next(self._step)

    def _end(self, *_: Any) -> None:
        if self._nested:
            self._nested -= 1
        elif self._step is not None:
            next(self._step, None)
            self._step = None

    def _abandon(self) -> None:
        """Undo what an unfinished step has changed about the optimizer."""
        if self._step is not None:
            self._step.close()
        self._step = None
        self._nested = 0
