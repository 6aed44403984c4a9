"""Shows a script's backward passes to those who watch them, and lets these scale a pass."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from traceback import walk_stack
from typing import Any

import torch
from torch import Tensor

from quorate.core.torch_internals import RUN_BACKWARD, get_backward_pass_id
from quorate.loops.script.hooks import replace_attributes

Watcher = Callable[[Sequence[Tensor], bool], AbstractContextManager[float | None]]
"""Takes the losses and whether their graph is kept. Its context encloses the pass, and may yield a factor for it."""

_WATCHERS: ContextVar[tuple[Watcher, ...]] = ContextVar("backward watchers", default=())


class _Interception:
    """Passes backward passes to the watchers of their thread, for as long as any thread has one."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._users = 0
        self._stack = ExitStack()

    @contextmanager
    def open(self) -> Iterator[None]:
        with self._lock:
            if not self._users:
                run = _intercept(getattr(torch.autograd, RUN_BACKWARD))
                self._stack.enter_context(replace_attributes(torch.autograd, **{RUN_BACKWARD: run}))
            self._users += 1
        try:
            yield
        finally:
            with self._lock:
                self._users -= 1
                if not self._users:
                    self._stack.close()


def _intercept(run: Callable[..., Any]) -> Any:
    def run_watched(outputs: Any, gradients: Any, keeps_graph: bool, *args: Any, **kwargs: Any) -> Any:
        # `torch.autograd.grad` leaves the gradients alone, and a checkpoint's inner pass has no loss.
        if not kwargs.get("accumulate_grad") or get_backward_pass_id() != -1:
            return run(outputs, gradients, keeps_graph, *args, **kwargs)
        losses = [each for each in outputs if isinstance(each, Tensor)]
        with ExitStack() as stack:
            for watcher in _WATCHERS.get():
                factor = stack.enter_context(watcher(losses, keeps_graph))
                if factor is not None and factor != 1:
                    gradients = tuple(each if each is None else each * factor for each in gradients)
            return run(outputs, gradients, keeps_graph, *args, **kwargs)

    return torch.compiler.disable(run_watched)


_INTERCEPTION = _Interception()


@contextmanager
def watch_backward(watcher: Watcher) -> Iterator[None]:
    """Show this thread's backward passes to a watcher within this context."""
    with _INTERCEPTION.open():
        _WATCHERS.set((*_WATCHERS.get(), watcher))
        try:
            yield
        finally:
            _WATCHERS.set(tuple(each for each in _WATCHERS.get() if each is not watcher))


def find_caller() -> Hashable:
    """Return the line that has called `backward`, outside the methods of that name which frameworks put between."""
    frames = walk_stack(sys._getframe())
    for frame, _ in frames:
        if frame.f_code.co_name == "backward":
            break
    return next(((frame.f_code, line) for frame, line in frames if frame.f_code.co_name != "backward"), None)
