"""Intercepts a script's backward passes: one handler decides whether and when each runs, and watchers see it run."""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from traceback import walk_stack
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import Node, get_gradient_edge

from quorate.core.torch_internals import RUN_BACKWARD, get_backward_pass_id
from quorate.loops.script.hooks import SharedPatch

Watcher = Callable[[Sequence[Tensor], bool], AbstractContextManager[None]]
"""Takes the losses and whether their graph is kept. Its context encloses the pass."""


class BackwardPass:
    """A call of `backward()` that has not run yet."""

    def __init__(self, run: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> None:
        self._run = run
        self._args = args
        self._kwargs = kwargs
        self.losses = [each for each in args[0] if isinstance(each, Tensor)]
        self.keeps_graph: bool = args[2]

    def run(self) -> None:
        """Run it, and show it to the watchers."""
        with ExitStack() as stack:
            for watcher in _WATCHERS.get():
                stack.enter_context(watcher(self.losses, self.keeps_graph))
            self._run(*self._args, **self._kwargs)

    def run_for(self, leaves: Sequence[Tensor]) -> None:
        """Give only some leaves their gradients, if the call asks for these."""
        *options, asked = self._args
        wanted = tuple(each for each in leaves if not asked or any(each is other for other in asked))
        if wanted:
            self._run(*options, wanted, **self._kwargs)


def list_nodes(losses: Sequence[Tensor]) -> list[Node]:
    """Return the nodes of some losses' graph; that of a leaf has it as `variable`."""
    nodes = [get_gradient_edge(each).node for each in losses if each.requires_grad]
    seen = set(nodes)
    for node in nodes:
        for each, _ in node.next_functions:
            if each is not None and each not in seen:
                seen.add(each)
                nodes.append(each)
    return nodes


Handler = Callable[[BackwardPass], None]
_WATCHERS: ContextVar[tuple[Watcher, ...]] = ContextVar("backward watchers", default=())
_HANDLER: ContextVar[Handler] = ContextVar("backward handler", default=BackwardPass.run)


def _intercept(run: Callable[..., Any]) -> Any:
    def run_watched(*args: Any, **kwargs: Any) -> Any:
        # `torch.autograd.grad` leaves the gradients alone, and a checkpoint's inner pass has no loss.
        if not kwargs.get("accumulate_grad") or get_backward_pass_id() != -1:
            return run(*args, **kwargs)
        return _HANDLER.get()(BackwardPass(run, args, kwargs))

    return torch.compiler.disable(run_watched)


_PATCH = SharedPatch(torch.autograd, RUN_BACKWARD, _intercept)


@contextmanager
def watch_backward(watcher: Watcher) -> Iterator[None]:
    """Show this thread's backward passes to a watcher within this context."""
    with _PATCH.apply():
        _WATCHERS.set((*_WATCHERS.get(), watcher))
        try:
            yield
        finally:
            _WATCHERS.set(tuple(each for each in _WATCHERS.get() if each is not watcher))


@contextmanager
def handle_backward(handler: Handler) -> Iterator[None]:
    """Pass this thread's backward passes to a handler within this context."""
    with _PATCH.apply():
        before = _HANDLER.get()
        _HANDLER.set(handler)
        try:
            yield
        finally:
            _HANDLER.set(before)


def find_caller() -> Hashable:
    """Return the line that has called `backward`, outside the methods of that name which frameworks put between."""
    frames = walk_stack(sys._getframe())
    for frame, _ in frames:
        if frame.f_code.co_name == "backward":
            break
    return next(((frame.f_code, line) for frame, line in frames if frame.f_code.co_name != "backward"), None)
