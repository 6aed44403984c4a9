"""Marks gradients as local to a worker, so that they are exchanged when the training loop first reads them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import inf
from numbers import Real
from typing import Any

import torch
from torch import Tensor

from quorate.core import torch_internals as internals
from quorate.loops.script.sharding import get_local

_ZEROING = (Tensor.zero_, internals.foreach_zero_)
_NOT_READING = frozenset(
    [
        *(*_ZEROING, Tensor.detach_, Tensor.requires_grad_, Tensor.size, Tensor.dim, Tensor.numel, Tensor.stride),
        *(Tensor.is_floating_point, Tensor.is_complex, Tensor.element_size),
    ]
)
"""Functions that do not need the values of a gradient, such as those that `optimizer.zero_grad()` calls."""
_OF_SCALER = (internals.check_and_unscale_, internals.get_sparse_values)
"""The functions by which a `GradScaler` first reads dense and sparse gradients."""


_MULTIPLYING = frozenset([Tensor.mul, Tensor.mul_, Tensor.__mul__, Tensor.__imul__, torch.mul, internals.foreach_mul_])
_DIVIDING = frozenset(
    [Tensor.div, Tensor.div_, Tensor.__truediv__, Tensor.__itruediv__, torch.div, internals.foreach_div_]
)


def _find_factor(func: Callable[..., Any], args: Sequence[Any]) -> Callable[[], float] | None:
    """Return a function for the number by which a call multiplies gradients; None for any other call."""
    if len(args) != 2 or not (func in _MULTIPLYING or func in _DIVIDING):
        return None
    number = args[1]
    if not (isinstance(number, Real) or (type(number) is Tensor and number.numel() == 1)):
        return None
    return lambda: float(number) if func in _MULTIPLYING else 1 / (float(number) or inf)


def _intercept(
    cls: type,
    func: Callable[..., Any],
    types: Sequence[type],
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
) -> Any:
    """Implement `__torch_function__`: exchange the marked gradients first if `func` reads them, then call it."""
    owners: list[LocalGradients] = [each.owner for each in types if hasattr(each, "owner")]
    is_attribute = getattr(func, "__name__", "") == "__get__"
    read_factor = _find_factor(func, args)
    is_scaling = read_factor is not None and len(owners) == 1 and owners[0].on_scaling(read_factor)
    if func not in _NOT_READING and not is_attribute and not is_scaling:
        for owner in owners:
            owner.on_read(func in _OF_SCALER)
    if func in _ZEROING or is_scaling:
        for owner in owners:
            owner.on_zeroing()
    with internals.DisableTorchFunctionSubclass():
        result = func(*args, **(kwargs or {}))
    if (is_attribute or is_scaling) and isinstance(result, Tensor) and func != internals.get_view_base:
        owners[0].mark(result, alias=True)  # `gradient.data` shares the gradient's memory
    return result


def _peek(gradient: Tensor) -> Tensor:
    """Return this process's part of a gradient without its mark, so that reading it starts no exchange."""
    marked = type(gradient)
    if marked is Tensor and not gradient.requires_grad:
        return gradient
    if not hasattr(marked, "owner"):
        return get_local(gradient)
    gradient.__class__ = marked.__bases__[0]
    try:
        return get_local(gradient)
    finally:
        gradient.__class__ = marked


class LocalGradients:
    """Marks one optimizer's gradients as not yet exchanged, to intercept the first read of them.

    A mark replaces the class of a tensor, so the tensor remains the same object with the same memory.

    Args:
        on_read: Called before a function reads a marked tensor, with whether the function is a `GradScaler`'s.
    """

    def __init__(self, on_read: Callable[[bool], None]) -> None:
        """Store the callback that runs when a gradient marked as not yet exchanged is first read."""
        self.on_read = on_read
        self.on_zeroing: Callable[[], None] = lambda: None
        """Called before a function sets a marked tensor to zero, or scales it."""
        self.on_scaling: Callable[[Callable[[], float]], bool] = lambda read_factor: False
        """Returns whether a multiplication by a number is no read, and leaves the marks."""
        self._classes: dict[type, type[Tensor]] = {}
        self._aliases: list[Tensor] = []

    def mark(self, gradient: Tensor | None, alias: bool = False) -> None:
        """Mark a gradient, or a tensor that shares its memory."""
        if gradient is None or hasattr(type(gradient), "owner"):
            return
        plain = type(gradient)
        if plain not in self._classes:
            members = {
                "__slots__": (),
                "__torch_function__": classmethod(torch.compiler.disable(_intercept)),
                "owner": self,
            }
            self._classes[plain] = type("LocalGradient", (plain,), members)
            internals.register_tensor_subclass(self._classes[plain], plain)  # tracing a mark would start an exchange
        gradient.__class__ = self._classes[plain]
        if alias:
            self._aliases.append(gradient)

    def unmark(self, gradients: Sequence[Tensor | None]) -> None:
        """Remove the marks of gradients, and of all their aliases."""
        for each in (*gradients, *self._aliases):
            if each is not None and hasattr(type(each), "owner"):
                each.__class__ = type(each).__bases__[0]
        self._aliases.clear()

    def close(self) -> None:
        """Make tensors that still have a mark behave like any other."""
        self.on_read = lambda _: None
        self.on_zeroing = lambda: None
        self.on_scaling = lambda _: False
        for marked in self._classes.values():
            internals.unregister_tensor_subclass(marked)
