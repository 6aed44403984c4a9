"""Exchanges an optimizer's gradients when the script first reads them, so that it clips the parties' mean."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack

import torch
from torch import Tensor

from quorate.core._torch_internals import call_after_backward, get_backward_pass_id
from quorate.loops.group._gradients_view import Placeholders
from quorate.loops.group.local_gradients import LocalGradients


class GradientReads:
    """Marks new gradients until `stack` is closed.

    Args:
        on_backward: Called when a backward pass has added to a gradient.
        on_read: Called before the first read after that, with whether a `GradScaler` reads them.
    """

    def __init__(
        self,
        parameters: Sequence[Tensor],
        placeholders: Placeholders,
        on_backward: Callable[[], None],
        on_read: Callable[[bool], None],
        stack: ExitStack,
    ) -> None:
        self._parameters = parameters
        self._placeholders = placeholders
        self._on_backward = on_backward
        self._marks = LocalGradients(on_read)
        self._backward_pass = -1
        stack.callback(self._marks.close)
        stack.callback(placeholders.remove)
        stack.callback(self.unmark)
        for each in parameters:
            if each.requires_grad:
                stack.enter_context(each.register_post_accumulate_grad_hook(torch.compiler.disable(self._mark)))

    def _mark(self, parameter: Tensor) -> None:
        self._marks.mark(parameter.grad)
        self._placeholders.forget(parameter)
        self._on_backward()
        if get_backward_pass_id() not in (self._backward_pass, -1):
            self._backward_pass = get_backward_pass_id()
            call_after_backward(torch.compiler.disable(self._end_backward))

    def _end_backward(self) -> None:
        """Give all parameters a gradient, since another party may have used them."""
        for each in self._parameters:
            self._placeholders.add(each)
            self._marks.mark(each.grad)

    def unmark(self) -> None:
        """Let the gradients be read without an exchange."""
        self._marks.unmark([each.grad for each in self._parameters])
