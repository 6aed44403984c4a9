"""Puts other values into a script's model for a while, such as the workers' average for a validation."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager

import torch
from torch import Tensor, nn

from quorate.core.layout import copy_to_buffer
from quorate.core.torch_internals import sum_magnitudes_of_each
from quorate.loops.script.checksums import compute_checksum
from quorate.loops.script.sharding import get_local, reshard


class ShownModel:
    """Keeps the worker's own values meanwhile, and restores those that the script has not replaced by a load."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._before_loads: dict[tuple[int, int], int] = {}  # checksums of what is loaded within `show`
        self._own_values: dict[tuple[int, int], Tensor] = {}
        self._shown_tensors: list[Tensor] = []  # of the outermost `show`
        self._kept: set[tuple[int, int]] = set()
        self._depth = 0

    @property
    def is_active(self) -> bool:
        """Whether the model holds other values than the worker's own."""
        return self._depth > 0

    def show_values(self, values: Sequence[tuple[Tensor, Tensor]]) -> AbstractContextManager[None]:
        """Return a context in which local parts of the model's tensors have other values; it needs no communication."""

        def load(own_values: list[tuple[Tensor, Tensor]]) -> None:
            for tensor, value in values:
                own_values.append((tensor, tensor.to("cpu", copy=True)))
                copy_to_buffer(tensor, value)

        return self.show(load)

    @contextmanager
    def show(self, load: Callable[[list[tuple[Tensor, Tensor]]], None]) -> Iterator[None]:
        """Undo a function at the end of this context; it must list each tensor that it changes, with its old values."""
        own_values: list[tuple[Tensor, Tensor]] = []
        before = self._own_values
        self._depth += 1
        try:
            load(own_values)
            if self._depth == 1:
                self._shown_tensors = [tensor for tensor, _ in own_values]
            self._own_values = {_memory_key(tensor): value for tensor, value in own_values} | before
            yield
        finally:
            self._depth -= 1
            self._own_values = before
            reshard(self._module)
            for tensor, value in own_values:
                self.undo(tensor, value)
            if not self._depth:
                self._before_loads.clear()
                self._shown_tensors = []
                self._kept.clear()

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """Give the model the worker's own values within this context, and keep what changes them meanwhile."""
        self._swap_values()
        try:
            yield
        finally:
            self._swap_values()

    @torch.no_grad()
    def _swap_values(self) -> None:
        for key, tensor in {_memory_key(each): each for each in self._shown_tensors}.items():
            present = tensor.to("cpu", copy=True)
            tensor.copy_(self._own_values[key])
            self._own_values[key].copy_(present)

    @contextmanager
    def keep_writes(self) -> Iterator[None]:
        """Keep the end of an enclosing `show` from undoing the script's changes of tensors within this context."""
        keys = [_memory_key(each) for each in self._shown_tensors]
        before = _measure(self._shown_tensors)
        try:
            yield
        finally:
            after = _measure(self._shown_tensors)
            self._kept.update(key for key, old, new in zip(keys, before, after, strict=True) if old != new)

    def keep_all(self) -> None:
        """Keep the end of `show` from undoing anything."""
        self._kept.update(map(_memory_key, self._shown_tensors))

    def expect_load(self, tensor: Tensor) -> None:
        """Keep the end of `show` from undoing a load into a tensor, which is about to happen."""
        if self.is_active and not tensor.is_sparse:
            local = get_local(tensor)
            self._before_loads.setdefault(_memory_key(local), compute_checksum([local]))

    def _was_loaded(self, local: Tensor) -> bool:
        """Return whether loads have changed a tensor within `show`."""
        before = self._before_loads.get(_memory_key(local))
        return before is not None and before != compute_checksum([local])

    def undo(self, local: Tensor, own_value: Tensor) -> None:
        """Give a tensor the worker's own value again, unless the script has loaded another one."""
        if _memory_key(local) not in self._kept and not self._was_loaded(local):
            local.copy_(own_value)

    def get_own_value(self, tensor: Tensor) -> Tensor:
        """Return this process's local, unaveraged part of a tensor, even within `show`."""
        local = get_local(tensor)
        if self._was_loaded(local):
            return local
        return self._own_values.get(_memory_key(local), local)

    def is_set_aside(self, tensor: Tensor) -> bool:
        """Return whether a result of `get_own_value` is a copy, which training does not change."""
        return any(tensor is each for each in self._own_values.values())


@torch.no_grad()
def _measure(tensors: Sequence[Tensor]) -> list[float]:
    """Return a number for each tensor that a write changes; it is far cheaper than a checksum."""
    if not tensors:
        return []
    sums = sum_magnitudes_of_each([each if each.is_floating_point() else each.abs().double() for each in tensors])
    return torch.stack([each.to(sums[0].device, torch.float64) for each in sums]).nan_to_num().tolist()


def _memory_key(tensor: Tensor) -> tuple[int, int]:
    """Return a key that identifies a tensor's memory: its data pointer and number of elements."""
    return tensor.data_ptr(), tensor.numel()
