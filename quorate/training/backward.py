"""The backward pass: from a loss to the gradient of each parameter."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial

import torch
from torch import Tensor, nn

from quorate.core.layout import Layout
from quorate.core.memory import release_freed_memory
from quorate.core.torch_internals import has_accumulation_hooks, has_gradient_hooks

_LEAST_RELEASING = 1 << 28
"""Bytes of gradients from which each backward pass releases the heap. That saves at most half of these bytes, but the
system must then zero the pages of all activations again, which takes a narrow model a fifth of its time."""


class Backward:
    """Runs backward passes by `loss.backward()`, so that hooks and activation checkpointing work as in a plain loop.

    Args:
        parameters: the model's parameters by name, in the order of the layout.
    """

    def __init__(self, layout: Layout, parameters: Mapping[str, nn.Parameter]) -> None:
        """Prepare backward passes for the trained parameters, whose gradients are arranged by `layout`."""
        self._layout, self._parameters = layout, parameters
        self._bytes_before = [offset * layout.dtype.itemsize for name, _, offset in layout.places if name in parameters]
        self._unused: frozenset[str] | None = None
        self._has_unused = False
        self._sums: dict[str, Tensor] | None = None
        self._begun = set[str]()

    def __call__(self, loss: Tensor) -> list[Tensor]:
        """Return the gradient of each parameter; zeros for a frozen or unused one. See also `add_into`."""
        for parameter in self._parameters.values():
            parameter.grad = None
        if self._sums is not None:
            return self._add_gradients(loss, self._sums)
        loss.backward()
        gradients, unused = [], []
        for name, parameter in self._parameters.items():
            gradient, parameter.grad = parameter.grad, None
            if gradient is None:
                gradient = torch.zeros_like(parameter)
                if parameter.requires_grad and parameter.numel():
                    unused.append(name)
            gradients.append(gradient)
        self._note_unused(unused)
        return gradients

    def _note_unused(self, unused: list[str]) -> None:
        """Record the parameters that have had no gradient in any pass of this batch so far."""
        self._unused = frozenset(unused) if self._unused is None else self._unused.intersection(unused)

    @property
    def may_add(self) -> bool:
        """Whether `add_into` is safe; it is not if a user's hook might read the `grad` of other parameters."""
        return not any(map(has_accumulation_hooks, self._parameters.values()))

    @property
    def is_adding(self) -> bool:
        """Whether `add_into` is active, so that a pass returns the gradients accumulated since `begin_sum`."""
        return self._sums is not None

    @contextmanager
    def add_into(self, flat: Tensor) -> Iterator[None]:
        """Within the context, accumulate gradients in a flat tensor (d,), maybe uninitialised; passes return its views.

        Each gradient is moved there as soon as it is complete, so that the gradients never exist twice.
        """
        self._sums = self._layout.views(flat)
        try:
            yield
        finally:
            self._sums = None

    def begin_sum(self) -> None:
        """Restart the accumulation of `add_into`: the next pass overwrites the sums instead of adding to them."""
        self._begun.clear()

    def _add_gradients(self, loss: Tensor, sums: Mapping[str, Tensor]) -> list[Tensor]:
        """Run a backward pass that adds each parameter's gradient to `sums` as soon as it is ready; return the sums."""
        used, written, half = set[str](), 0, self._layout.numel // 2
        releases = self._layout.numel * self._layout.dtype.itemsize >= _LEAST_RELEASING

        def move(name: str, parameter: Tensor) -> None:
            """Move a parameter's `grad` into its sum, and free it."""
            nonlocal written
            gradient, parameter.grad = parameter.grad, None
            if gradient is not None:
                if name not in self._begun and gradient.device.type == "cpu":
                    # In a plain loop, gradients reuse the memory of freed activations. The flat tensor can't.
                    if releases and written <= half < written + gradient.numel():
                        release_freed_memory()
                    written += gradient.numel()
                (sums[name].add_ if name in self._begun else sums[name].copy_)(gradient.detach().to_dense())
                self._begun.add(name)
                used.add(name)

        trained = {name: each for name, each in self._parameters.items() if each.requires_grad}
        with ExitStack() as hooks:
            for name, parameter in trained.items():
                hooks.enter_context(parameter.register_post_accumulate_grad_hook(partial(move, name)))
            loss.backward()
        for name, parameter in self._parameters.items():
            move(name, parameter)  # a function may have set `grad` itself
            if name not in self._begun:
                sums[name].zero_()
                self._begun.add(name)
        self._note_unused([name for name, each in trained.items() if name not in used and each.numel()])
        return [sums[name] for name in self._parameters]

    def begin_batch(self) -> None:
        """Start a new batch by resetting the record of unused parameters."""
        self._unused = None

    def end_batch(self, flat: Tensor) -> frozenset[str]:
        """Finish a batch, and return the names of the parameters that got no gradient in any of its passes.

        A forward pass may rebind a parameter's memory, as in `weight.data = weight.data.renorm(...)`. The new values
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
        """Why a vectorised or hand-written backward pass would give another result; None if no reason is known."""
        if self._has_unused:
            return "some parameters get no gradient"
        if any(has_gradient_hooks(each) or has_accumulation_hooks(each) for each in self._parameters.values()):
            return "parameters have gradient hooks"
        return None
