"""Each person's gradient of one parameter, in a form that needs little time and memory.

A linear layer's gradient is the product of its input and of its output's gradient. Both its norm and the weighted sum
over the people follow from these two, without the product (Goodfellow 2015; Bu et al., "Differentially private
optimization on large model at small cost", 2023). The first axis of each tensor has the c people.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor


def widen(tensor: Tensor) -> Tensor:
    """Return a tensor in at least float32, since a norm in 16 bits may round downwards."""
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32))


def _measure(tensor: Tensor) -> Tensor:
    """Return the lengths along the last axis."""
    lengths: Tensor = torch.linalg.vector_norm(tensor, dim=-1)
    return lengths


def _drop(tensor: Tensor, is_dropped: Tensor | None) -> Tensor:
    """Return zeros for some people; a factor of 0 would leave their NaN."""
    if is_dropped is None:
        return tensor
    return tensor.masked_fill(is_dropped.to(tensor.device).view(-1, *[1] * (tensor.dim() - 1)), 0)


class Whole(NamedTuple):
    """The gradients (c, d) themselves."""

    gradients: Tensor

    def to_whole(self) -> Whole:
        """Return the same."""
        return self

    def compute_squares(self) -> Tensor:
        """Return the squared norms (c,)."""
        return _measure(self.gradients).square()

    def add_to(self, total: Tensor, factors: Tensor, is_dropped: Tensor | None) -> None:
        """Add the gradients, each times its factor (c,), to a tensor of the parameter's shape."""
        total.view(-1).addmv_(_drop(self.gradients, is_dropped).T, factors)


class Products(NamedTuple):
    """The gradients of a linear layer's weight, from its inputs (c, t, m) and its outputs' gradients (c, t, n)."""

    inputs: Tensor
    gradients: Tensor

    def to_whole(self) -> Whole:
        """Return the gradients themselves."""
        return Whole(torch.bmm(self.gradients.mT, self.inputs).flatten(1))

    def compute_squares(self) -> Tensor:
        """See `Whole`."""
        inputs, gradients = self
        lengths = _measure(inputs) * _measure(gradients)
        if inputs.shape[1] == 1:
            return lengths[:, 0].square()
        squares = (torch.bmm(inputs, inputs.mT) * torch.bmm(gradients, gradients.mT)).sum((1, 2))
        # Where the positions cancel each other, rounding must not make a gradient seem short.
        return squares.clamp(min=0) + 4 * torch.finfo(squares.dtype).eps * lengths.sum(1).square()

    def add_to(self, total: Tensor, factors: Tensor, is_dropped: Tensor | None) -> None:
        """See `Whole`."""
        gradients = _drop(self.gradients, is_dropped) * factors[:, None, None]
        total.addmm_(gradients.flatten(0, 1).T, _drop(self.inputs, is_dropped).flatten(0, 1))


class Entries(NamedTuple):
    """The gradients of an embedding with some rows, from the indices (c, t) and the outputs' gradients (c, t, n)."""

    indices: Tensor
    gradients: Tensor
    rows: int

    def _list_keys(self) -> Tensor:
        people = torch.arange(len(self.indices), device=self.indices.device)
        return (self.indices + self.rows * people[:, None]).flatten()

    def to_whole(self) -> Whole:
        """Return the gradients themselves."""
        count, _, width = self.gradients.shape
        whole = self.gradients.new_zeros(count * self.rows, width)
        return Whole(whole.index_add_(0, self._list_keys(), self.gradients.flatten(0, 1)).view(count, -1))

    def compute_squares(self) -> Tensor:
        """See `Whole`."""
        keys, places = self._list_keys().unique(return_inverse=True)
        sums = self.gradients.new_zeros(len(keys), self.gradients.shape[2])
        sums.index_add_(0, places, self.gradients.flatten(0, 1))
        return sums.new_zeros(len(self.indices)).index_add_(0, keys // self.rows, sums.square_().sum(1))

    def add_to(self, total: Tensor, factors: Tensor, is_dropped: Tensor | None) -> None:
        """See `Whole`."""
        gradients = _drop(self.gradients, is_dropped) * factors[:, None, None]
        total.index_add_(0, self.indices.flatten(), gradients.flatten(0, 1))


Gradients = Whole | Products | Entries


def join(parts: Sequence[Gradients]) -> Gradients:
    """Return the sum of a parameter's gradients from all of its uses."""
    first = parts[0]
    products = [each for each in parts if isinstance(each, Products)]
    if len(products) == len(parts):
        inputs, gradients = first if len(parts) == 1 else (torch.cat(each, 1) for each in zip(*products, strict=True))  # type: ignore[misc]
        positions, m = inputs.shape[1:]
        n = gradients.shape[2]
        joined = Products(inputs, gradients)
        return joined if positions * (m + n) < m * n else joined.to_whole()
    if len(parts) == 1:
        return first
    return Whole(sum((each.to_whole().gradients for each in parts[1:]), first.to_whole().gradients))
