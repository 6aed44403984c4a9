"""Notices when a script first reads an optimizer's gradients, so that it clips and steps with their average."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from quorate.core.torch_internals import DisableTorchFunctionSubclass, call_after_backward, get_backward_pass_id
from quorate.loops.script.sharding import is_sharded
from quorate.loops.step.gradients_view import GradientsView, Placeholders
from quorate.loops.step.marks import LocalGradients
from quorate.training.miniature import list_parameters


@torch.no_grad()
def _multiply(gradients: Iterable[Tensor], factor: float) -> None:
    """Multiply some gradients, and leave their marks; 0 also removes those that are not finite."""
    with DisableTorchFunctionSubclass():
        for each in gradients:
            if factor:
                each.mul_(factor)
            else:
                each.zero_()


class FirstRead:
    """One optimizer's gradients, from `backward()` until clipping, a `GradScaler` or the optimizer reads them.

    Args:
        on_read: Exchanges them, and learns whether a `GradScaler` reads them.
    """

    view: GradientsView
    """The gradients that are exchanged, as one vector; the transport sets it."""

    def __init__(self, optimizer: torch.optim.Optimizer, on_read: Callable[[bool], None]) -> None:
        self.optimizer = optimizer
        self.on_read = on_read
        self.placeholders = Placeholders(are_sparse=isinstance(optimizer, torch.optim.SparseAdam))
        self.is_exchanged = False
        """Whether the gradients are those of the next update."""
        self.is_continued = False
        """Whether the script has added to gradients that it had read, so that this read has ended no step."""
        self.on_scaling: Callable[[Callable[[], float]], bool] = lambda read_factor: False
        """See `LocalGradients`."""
        # A transport that sends gradients during the backward pass follows these events.
        self.on_gradient: Callable[[Tensor], None] = lambda parameter: None
        self.on_backward_end: Callable[[], None] = lambda: None
        self.on_change: Callable[[], None] = lambda: None
        self.before_sum: Callable[[], None] = lambda: None
        self.after_sum: Callable[[], None] = lambda: None
        """Called before and after the gradients get their `factor`, when they are about to be exchanged."""
        self.factor = 1.0
        """That which the summed gradients still need, since they have only a part of a step's micro-batches."""
        self._marks = LocalGradients(on_read)
        self._hooks: list[RemovableHandle] = []
        self._fills_unused = False
        self._backward_pass = -1  # the last one that has computed a gradient

    @property
    def is_watching(self) -> bool:
        """Whether new gradients are marked."""
        return bool(self._hooks)

    def watch(self, parameters: Iterable[Tensor], fills_unused: bool) -> None:
        """Mark the new gradients of some parameters from now on, also of those that are unfrozen later.

        Args:
            fills_unused: Whether the exchange may bring gradients for parameters that this worker has not used.
        """
        self._remove_hooks()
        self._fills_unused = fills_unused
        self._marks.on_read = self.on_read
        self._marks.on_zeroing = self.on_change
        self._marks.on_scaling = self.on_scaling
        mark = torch.compiler.disable(self._mark)
        for parameter in parameters:
            if parameter.is_floating_point() or parameter.is_complex():
                trains = parameter.requires_grad
                parameter.requires_grad = True  # hooks need it
                self._hooks.append(parameter.register_post_accumulate_grad_hook(mark))
                parameter.requires_grad = trains

    def _mark(self, parameter: Tensor) -> None:
        self._marks.mark(parameter.grad)
        self.placeholders.forget(parameter)
        self.is_exchanged = False
        self.on_gradient(parameter)
        backward_pass = get_backward_pass_id()
        if backward_pass not in (self._backward_pass, -1):
            self._backward_pass = backward_pass
            if self._fills_unused and not is_sharded(parameter):
                call_after_backward(torch.compiler.disable(self._end_backward))

    def _end_backward(self) -> None:
        for parameter in self.view.parameters:
            self.placeholders.add(parameter)
            self._marks.mark(parameter.grad)
        self.on_backward_end()

    def mark_missing(self) -> None:
        """Leave marked gradients, in place of a backward pass that another worker runs."""
        self.is_exchanged = False
        for parameter in self.view.parameters if self._fills_unused else ():
            if not is_sharded(parameter):
                self.placeholders.add(parameter)
            self._marks.mark(parameter.grad)

    def _list_gradients(self) -> list[Tensor]:
        return [each.grad for each in list_parameters(self.optimizer) if each.grad is not None]

    def set_factor(self, factor: float, keeps_sum: bool) -> None:
        """Set the factor for the next backward passes; `keeps_sum`: the present gradients keep their own."""
        if factor != self.factor and (gradients := self._list_gradients()):
            self.on_change()
            if keeps_sum and factor:
                _multiply(gradients, self.factor / factor)
        self.factor = factor

    def unmark(self) -> None:
        """Complete the gradients, and let them be read without an exchange."""
        self.before_sum()
        gradients = self._list_gradients()
        self._marks.unmark(gradients)
        factor, self.factor = self.factor, 1.0
        if factor != 1:  # buckets that have left early have it already
            _multiply(gradients, factor)
        if not factor:
            self.on_change()
        self.after_sum()

    def scale(self, factor: float) -> None:
        """Multiply the gradients just before their exchange; 0 also removes those that are not finite."""
        self.on_change()
        _multiply((each.grad for each in self.view.parameters if each.grad is not None), factor)

    def drop(self) -> None:
        """Remove the gradients, so that the optimizer's step changes nothing."""
        for parameter in self.view.parameters:
            parameter.grad = None

    def _remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def close(self) -> None:
        """Remove all hooks, marks and placeholders."""
        self._remove_hooks()
        self._marks.unmark(self._list_gradients())
        self.placeholders.remove()
        self._marks.close()
