"""Counts the samples of a batch, which a loss over flattened tokens or pixels no longer shows."""

from __future__ import annotations

import gc
from contextlib import ExitStack, suppress
from enum import Enum, auto
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn

from quorate.core.torch_internals import get_backward_pass_id, get_dataset, get_index_sampler, tree_leaves
from quorate.loops.losses.means import Mean, Shape
from quorate.loops.script.hooks import Hook
from quorate.loops.script.script_objects import find_length
from quorate.loops.script.search import find_iterators


class _Source(Enum):
    """Where the number of rows is found."""

    FIRST_AXIS = auto()
    SECOND_AXIS = auto()
    LOADER = auto()
    """The model's input joins the parts of all samples, such as the nodes of graphs."""


class BatchRows:
    """Reads the rows from the shape of the model's first input, until `stack` is closed.

    Args:
        samples: The length of the training data, by which their loader is known.
    """

    def __init__(self, model: nn.Module, samples: int, stack: ExitStack) -> None:
        self._samples = samples
        self._inputs: Shape = ()
        self._source: _Source | None = None
        self._has_time_first = any(getattr(each, "batch_first", None) is False for each in model.modules())
        self.is_guess = False
        """Whether nothing has shown which axis has the rows, although a layer expects the time on the first one."""
        with suppress(RuntimeError):  # TorchScript has no hooks
            stack.enter_context(model.register_forward_pre_hook(Hook(self._record), with_kwargs=True))

    def _record(self, _: nn.Module, *inputs: Any) -> None:
        if torch.is_grad_enabled() and get_backward_pass_id() == -1:
            tensors = (each for each in tree_leaves(inputs) if isinstance(each, Tensor) and not each.is_nested)
            self._inputs = next((tuple(each.shape) for each in tensors if each.dim()), ())

    @cached_property
    def _batch_size(self) -> int | None:
        """That of the loader over the training data; None if the script has no such loader, or different ones."""
        if self._list_batch_sizes():
            gc.collect()  # or the result would depend on whether the iterator of an earlier loop has been collected
        sizes = self._list_batch_sizes()
        return sizes.pop() if len(sizes) == 1 else None

    def _list_batch_sizes(self) -> set[int]:
        sizes = set()
        for iterator in find_iterators():
            batches = get_index_sampler(iterator)
            batch_size = getattr(batches, "batch_size", None)
            drawn = find_length(getattr(batches, "sampler", None))
            if batch_size and self._samples in (drawn, find_length(get_dataset(iterator))):
                sizes.add(min(batch_size, drawn or batch_size))
        return sizes

    def count(self, mean: Mean) -> int | None:
        """Return the rows of the batch over which a mean is taken; None if they can't be seen."""
        # No hook runs if the model is compiled, or if the script calls only its parts.
        shape = self._inputs or mean.outputs
        if not shape:
            return self._batch_size
        if mean.positions == self._samples < shape[0]:  # all training rows among others, as in a whole graph
            return self._samples
        source = self._source or self._choose_source(shape, mean.positions)
        if shape[:1] != shape[1:2]:  # a square shows nothing
            self._source = source
        if source is _Source.LOADER:
            return self._batch_size
        if source is _Source.SECOND_AXIS and len(shape) > 1:
            return shape[1]
        return shape[0]

    def _choose_source(self, shape: Shape, positions: int) -> _Source:
        """Compare the first batch with the loader's batch size, or else with the number of targets."""
        first = shape[0]
        second = shape[1] if len(shape) > 1 else None
        batch_size = self._batch_size
        if first == batch_size:
            return _Source.FIRST_AXIS
        if batch_size is not None and second == batch_size and (first > batch_size or first != positions):
            return _Source.SECOND_AXIS
        if batch_size is not None and first > batch_size:
            return _Source.LOADER
        if first > 1 and first != positions and second == positions:
            return _Source.SECOND_AXIS
        self.is_guess = self._has_time_first and positions != first and first != second
        return _Source.FIRST_AXIS
