"""The backward pass: from a loss to the gradient of each parameter."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from quorate.core.layout import Layout


class Backward:
    """Backward passes by `loss.backward()`, with which hooks and activation checkpointing work as in a plain loop.

    Args:
        parameters: by name, in the order of the layout.
    """

    def __init__(self, layout: Layout, parameters: Mapping[str, nn.Parameter]) -> None:
        self._layout, self._parameters = layout, parameters
        self._bytes_before = [offset * layout.dtype.itemsize for name, _, offset in layout.places if name in parameters]
        self._unused: frozenset[str] | None = None
        self._has_unused = False

    def __call__(self, loss: Tensor) -> list[Tensor]:
        """Return the gradient of each parameter; 0 of a frozen or unused one."""
        for parameter in self._parameters.values():
            parameter.grad = None
        loss.backward()
        gradients, unused = [], []
        for name, parameter in self._parameters.items():
            gradient, parameter.grad = parameter.grad, None
            if gradient is None:
                gradient = torch.zeros_like(parameter)
                if parameter.requires_grad and parameter.numel():
                    unused.append(name)
            gradients.append(gradient)
        self._unused = frozenset(unused) if self._unused is None else self._unused.intersection(unused)
        return gradients

    def begin_batch(self) -> None:
        """Forget the passes so far."""
        self._unused = None

    def end_batch(self, flat: Tensor) -> frozenset[str]:
        """Return the names of the parameters that got a gradient in no pass of the batch.

        A forward pass may give a parameter other memory, as in `weight.data = weight.data.renorm(...)`. The new values
        are copied to the flat parameters (d,), which the optimizer updates.
        """
        start = flat.data_ptr()
        for (name, parameter), before in zip(self._parameters.items(), self._bytes_before, strict=True):
            if parameter.data_ptr() != start + before and parameter.numel():
                parameter.data = self._layout.views(flat)[name].copy_(parameter.data)
        self._has_unused |= bool(self._unused)
        return self._unused or frozenset()

    @property
    def sequential(self) -> str | None:
        """Why a pass that is vectorised or written by hand would give another result; None if no reason is known."""
        if self._has_unused:
            return "some parameters get no gradient"
        if any(each._backward_hooks or each._post_accumulate_grad_hooks for each in self._parameters.values()):
            return "parameters have gradient hooks"
        return None
