"""Averages the models of one machine's processes after each of their steps."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from quorate.loops.node.replicas import Replicas

_PIECE = 1 << 25  # bytes of a call; the links within a machine are so fast that shorter ones would wait for the host


class StepMean:
    """Keeps what rounding takes off the mean of tensors with 16 bits, and adds it to the next one.

    A step that only some processes make is often shorter than half of the last bit, and would be lost each time.

    Args:
        node: The node of the processes.
    """

    def __init__(self, node: Any, device: torch.device) -> None:
        self._replicas = Replicas(node, device, _PIECE)
        self._remainders: dict[int, Tensor] = {}

    @torch.no_grad()
    def average(self, tensors: Sequence[Tensor], weight: float) -> None:
        """Replace tensors by their mean, in place; all processes call this, each time with the same ones."""
        if self._replicas.node.size == 1:
            return
        self._replicas.average([each for each in tensors if each.element_size() >= 4], weight)
        for positions in _group_narrow(tensors):
            means = [tensors[each].float() for each in positions]
            self._replicas.average(means, weight)
            for position, mean in zip(positions, means, strict=True):
                self._round(position, mean, tensors[position])

    def _round(self, position: int, mean: Tensor, out: Tensor) -> None:
        if position in self._remainders:
            mean += self._remainders[position]
        out.copy_(mean)
        self._remainders[position] = mean.sub_(out).bfloat16()


def _group_narrow(tensors: Sequence[Tensor]) -> Iterator[list[int]]:
    """Yield the positions of the tensors with fewer than 32 bits, in groups whose wider copies fill about one call."""
    group: list[int] = []
    size = 0
    for position, tensor in enumerate(tensors):
        if tensor.element_size() < 4:
            group.append(position)
            size += 4 * tensor.numel()
        if size >= _PIECE:
            yield group
            group = []
            size = 0
    if group:
        yield group
