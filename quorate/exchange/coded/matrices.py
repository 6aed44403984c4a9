"""Divides the gradient of a matrix into its main axes and the bulk, by what the earlier means have shown.

A few axes hold most of a gradient's length, and the directions in which the loss is sharply curved. With the scaled
gradient X (m, n), and the orthonormal axes U (m, r) and V (n, r) of its two sides:

    core      C = U^T X V
    strips    Y = X V - U C, and Z = U^T X - C V^T
    bulk      B = X - (Y + U C) V^T - U Z - c P

P is the moving average of the bulk, and c is the factor that leaves the shortest B. Rounding a part that is the same in
each step would only add noise. The mean of the workers' parts gives the mean of their gradients, since all is linear.

X is the gradient, with its rows and columns divided by the square roots of their usual sizes. Adam needs errors in
proportion to the size of an entry, and SGD needs equal errors; the square root suits both.

Workers with different processors must decode the same bits. Their axes follow what they have decoded, so the least
difference would grow. Each sum is therefore formed in float64, and the state is rounded far more coarsely than that.

Source: the axes follow the mean by subspace iteration with a warm start, as in Vogels, Karimireddy and Jaggi,
"PowerSGD", NeurIPS 2019.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from quorate.exchange.coded.compiled import find_loops

_ENTRIES_PER_STRIP_ENTRY = 12
_MOST_AXES = 16  # each costs time in proportion to the size of the matrix
_YOUNG = 8  # steps in each of which the axes follow the mean
_FOLLOWED_EVERY = 2  # steps, later on
_LARGE, _LARGE_FOLLOWED_EVERY = 1 << 17, 4  # the same from a number of entries on, where it would take most of the time
_LEAST_LENGTH = 1e-6  # of an axis in a sketch, whose lengths add up to at most 1, so that all stay well defined
_NEWEST_AXES, _NEWEST_SIZES, _NEWEST_BULK = 0.15, 0.08, 0.2  # the weights of the newest mean in moving averages
# Of a row's or column's mean square, relative to that of the matrix. With 0.01, small rows would mostly round to 0,
# although Adam moves them as far as any others: the workload `halves` of the benchmarks then ends worse.
_LEAST_SIZE = 1e-5
_LARGEST_FACTOR = 0.95  # of the prediction; below 1, so that it forgets
_AXIS_LEVELS = 1 << 14  # from 0 to 1, to which the entries of an axis are rounded
_TINY = 1e-30


class Parts[T](NamedTuple):
    """The flat parts of a matrix, or their lengths: those of the equations above, and the factor c (1,)."""

    bulk: T
    strips: T
    core: T
    factor: T


def count_axes(rows: int, columns: int) -> int:
    """Return the number of main axes of a matrix."""
    return max(1, min(_MOST_AXES, round(rows * columns / (rows + columns) / _ENTRIES_PER_STRIP_ENTRY)))


def count_entries(rows: int, columns: int) -> Parts[int]:
    """Return the lengths of a matrix's parts."""
    axes = count_axes(rows, columns)
    return Parts(rows * columns, axes * (rows + columns), axes * axes, 1)


def _view_arrays(*tensors: Tensor) -> tuple[np.ndarray, ...]:
    return tuple(each.numpy() for each in tensors)


def _round_coarsely(values: Tensor) -> Tensor:
    return values.bfloat16().double()


class _Side:
    """What the means have shown of the rows of a matrix, or of its columns. Each axis is a row of its tensors."""

    def __init__(self, size: int, axes: int, device: torch.device) -> None:
        # The first axes only need to be unrelated to the gradient, and equal on all workers.
        start = np.random.RandomState(size).standard_normal((axes, size)) * _LEAST_LENGTH / size**0.5
        self.sketch = torch.from_numpy(start).to(device)
        self.squares = self.sketch.new_full((size,), _TINY)
        self.derive()

    def derive(self) -> None:
        """Compute the axes and the scales from the moving averages."""
        if loops := find_loops(self.sketch):
            axes, lengths = map(torch.from_numpy, loops.orthonormalize(self.sketch.numpy()))
        else:
            columns, triangle = torch.linalg.qr(self.sketch.T)
            # With fixed signs, residuals keep their meaning.
            axes = (columns * torch.where(triangle.diagonal() < 0, -1, 1)).T.contiguous()
            lengths = triangle.diagonal().abs()
        self.exact_axes = axes.mul_(_AXIS_LEVELS).round_().div_(_AXIS_LEVELS)
        self.axes = self.exact_axes.float()
        self._lengths = _round_coarsely(lengths)
        self.squares = _round_coarsely(self.squares)
        relative = self.squares / self.squares.mean().clamp_min_(_TINY)
        self.scale_squares = _round_coarsely(relative.add_(_LEAST_SIZE).sqrt_())
        self.scales = self.scale_squares.sqrt().float()

    def sum_state(self) -> Tensor:
        """Return a whole number that changes with any entry of the axes and scales; its sums are exact."""
        return (self.exact_axes.sum() + self.scale_squares.sum()) * _AXIS_LEVELS

    def follow(self, product: Tensor, squares: Tensor) -> None:
        """Move towards the axes (r, size) of a mean, and towards its squares (size,) on the other side's scale."""
        self.sketch = (self.exact_axes * self._lengths.clamp_min(_LEAST_LENGTH)[:, None]).lerp_(product, _NEWEST_AXES)
        squares.mul_(self.scale_squares)
        self.squares.lerp_(squares.div_(squares.sum().clamp_min_(_TINY)), _NEWEST_SIZES)
        self.derive()


class Matrix:
    """The state of one matrix, which is equal on all workers."""

    def __init__(self, rows: int, columns: int, device: torch.device) -> None:
        self._axes = count_axes(rows, columns)
        self._left = _Side(rows, self._axes, device)
        self._right = _Side(columns, self._axes, device)
        self._prediction = torch.zeros(rows, columns, dtype=torch.float32, device=device)

    def _view_strips(self, strips: Tensor) -> tuple[Tensor, Tensor]:
        """Return the transpose of Y (r, m), and Z (r, n); the entries of one axis have similar sizes."""
        left, right = strips.split([self._axes * each for each in self._prediction.shape])
        return left.view(self._axes, -1), right.view(self._axes, -1)

    def split(self, gradient: Tensor, weight: float, out: Parts[Tensor]) -> Tensor | float:
        """Write the parts of a gradient (m, n) in float32, times a weight, and return the length of the bulk."""
        u = self._left.axes
        v = self._right.axes
        if loops := find_loops(gradient):
            sides = _view_arrays(u, v, self._left.scales, self._right.scales)
            arrays = (gradient.contiguous().numpy(), sides, self._prediction.numpy(), _view_arrays(*out))
            return float(loops.split(*arrays, float(weight), _LARGEST_FACTOR))
        x = torch.mul(gradient, (weight / self._left.scales)[:, None], out=out.bulk.view_as(self._prediction))
        x.div_(self._right.scales)
        y, z = self._view_strips(out.strips)
        torch.mm(v, x.T, out=y)
        torch.mm(u, x, out=z)
        core = torch.mm(z, v.T, out=out.core.view(self._axes, -1))
        z.addmm_(core, v, alpha=-1)
        x.addmm_(torch.cat([y, u]).T, torch.cat([v, z]), alpha=-1)
        y.addmm_(core.T, u, alpha=-1)
        prediction = self._prediction.view(-1)
        factor = (out.bulk.dot(prediction) / prediction.dot(prediction)).nan_to_num_(0.0)
        out.factor.copy_(factor.clamp_(-_LARGEST_FACTOR, _LARGEST_FACTOR))
        length: Tensor = torch.linalg.vector_norm(out.bulk.addcmul_(prediction, out.factor, value=-1))
        return length

    def join(self, mean: Parts[Tensor], step: int) -> Tensor:
        """Return the gradient of the mean parts in the memory of their bulk, and learn from it."""
        u = self._left.exact_axes
        v = self._right.exact_axes
        newest = max(_NEWEST_BULK, 1 / (step + 1))
        period = _FOLLOWED_EVERY if len(mean.bulk) < _LARGE else _LARGE_FOLLOWED_EVERY
        follows = step < _YOUNG or step % period == 0
        if loops := find_loops(mean.bulk):
            exact = u.new_empty(self._prediction.shape if follows else (0, 0))
            sides = _view_arrays(u, v, self._left.scales, self._right.scales)
            loops.join(_view_arrays(*mean), sides, self._prediction.numpy(), newest, exact.numpy())
        else:
            # Only some processors fuse a product and a sum, so these stay separate operations.
            x = mean.bulk.view_as(self._prediction)
            other = self._prediction * mean.factor
            x.add_(other)
            self._prediction.add_(torch.sub(x, self._prediction, out=other).mul_(newest))
            y, z = self._view_strips(mean.strips.double())
            y.addmm_(mean.core.double().view(self._axes, -1).T, u)
            exact = x.double().addmm_(torch.cat([y, u]).T, torch.cat([v, z]))
            x.copy_(exact).mul_(self._left.scales[:, None]).mul_(self._right.scales)
        if follows:
            self._follow(exact)
        return mean.bulk

    def _follow(self, x: Tensor) -> None:
        """Follow a scaled mean, which is donated. Each mean counts equally, however long it is."""
        u = self._left.exact_axes
        v = self._right.exact_axes
        row_weights = self._left.scale_squares
        column_weights = self._right.scale_squares
        if loops := find_loops(x):
            measured = loops.measure(*_view_arrays(x, u, v, row_weights, column_weights))
            left, right, row_squares, column_squares = map(torch.from_numpy, measured)
        else:
            x.div_(torch.linalg.vector_norm(x).clamp_min(_TINY))
            left = u @ x @ x.T
            right = v @ x.T @ x
            row_squares = x.square_() @ column_weights
            column_squares = row_weights @ x
        self._left.follow(left, row_squares)
        self._right.follow(right, column_squares)

    def sum_state(self) -> Tensor:
        """Return a checksum of the state, in float64."""
        return self._left.sum_state() + self._right.sum_state()

    def state_dict(self) -> dict[str, Tensor]:
        """Return the tensors of the state, without copies."""
        state = {"prediction": self._prediction}
        for name, side in (("rows", self._left), ("columns", self._right)):
            state |= {f"{name}.sketch": side.sketch, f"{name}.squares": side.squares}
        return state

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Copy the tensors of a `state_dict`."""
        for name, tensor in self.state_dict().items():
            tensor.copy_(state[name])
        self._left.derive()
        self._right.derive()
