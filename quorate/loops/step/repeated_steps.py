"""Lets a script go through a step whose work is done already: it sees the last gradients, and nothing is updated."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from quorate.core.torch_internals import foreach_mul
from quorate.loops.script.hooks import replace_attributes
from quorate.loops.step import hooks
from quorate.training.miniature import list_parameters


def _copy(gradients: dict[Tensor, Tensor]) -> dict[Tensor, Tensor]:
    with torch.no_grad():
        return dict(zip(gradients, foreach_mul(list(gradients.values()), 1.0) if gradients else (), strict=True))


@contextmanager
def _hide_gradients(parameters: Sequence[Tensor]) -> Iterator[None]:
    gradients = [each.grad for each in parameters]
    for each in parameters:
        each.grad = None
    try:
        yield
    finally:
        for each, gradient in zip(parameters, gradients, strict=True):
            each.grad = gradient


def _update_nothing(optimizer: Optimizer, closure: hooks.Closure | None = None, *_: Any, **__: Any) -> Any:
    return None if closure is None else closure()


class RepeatedSteps:
    """An optimizer is given by its number.

    Args:
        layers: Each optimizer after those that wrap it.
    """

    def __init__(self, layers: Sequence[Sequence[Optimizer]]) -> None:
        self._layers = layers
        self._methods = [torch.compiler.disable(partial(self._step, each[-1])) for each in layers]
        self._recorded: dict[int, dict[Tensor, Tensor]] = {}
        self._shown: set[int] = set()  # since their last steps
        self._is_in_method = False
        self._on_step: Callable[[], None] | None = None

    @property
    def is_open(self) -> bool:
        """Whether the script is within a repeated step."""
        return self._on_step is not None

    def record(self, number: int) -> None:
        """Copy an optimizer's gradients, before the script clips or unscales them."""
        parameters = list_parameters(self._layers[number][-1])
        if gradients := {each: each.grad for each in parameters if each.grad is not None}:
            self._recorded.pop(number, None)
            self._recorded[number] = _copy(gradients)

    @contextmanager
    def open(self, on_step: Callable[[], None]) -> Iterator[None]:
        """Call a function in place of each step of the first optimizer; afterwards, the gradients are as before."""
        with ExitStack() as stack:
            for layers, method in zip(self._layers, self._methods, strict=True):
                stack.enter_context(_hide_gradients(list_parameters(layers[-1])))
                stack.enter_context(replace_attributes(layers[0], step=method))
            stack.enter_context(replace_attributes(self, _on_step=on_step, _shown=set()))
            yield

    def show_gradients(self) -> None:
        """Give the parameters the recorded gradients, in place of a backward pass."""
        for number, gradients in self._recorded.items():
            if number not in self._shown or any(each.grad is None for each in gradients):
                self._shown.add(number)
                for parameter, gradient in _copy(gradients).items():
                    parameter.grad = gradient

    def _step(self, optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        """Run only the hooks of a step."""
        with replace_attributes(self, _is_in_method=True):
            return Optimizer.profile_hook_step(_update_nothing)(optimizer, *args, **kwargs)

    def run_step(self, number: int, closure: hooks.Closure | None) -> hooks.Step:
        """Enclose a call of `optimizer.step()`."""
        assert self._on_step is not None
        with torch.enable_grad():
            loss = None if closure is None else closure()
        # A script may have kept the optimizer's own method, which skips the parameters without a gradient.
        with _hide_gradients([] if self._is_in_method else list_parameters(self._layers[number][-1])):
            yield closure and (lambda: loss)
        yield None
        self._shown.discard(number)
        if number == 0:
            self._on_step()
