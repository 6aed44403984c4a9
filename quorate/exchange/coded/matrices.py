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

Workers with different processors must decode the same bits. So each sum in `join` is formed in float64, whose rounding
errors the result in float32 does not show.

Source: the axes follow the mean by subspace iteration with a warm start, as in Vogels, Karimireddy and Jaggi,
"PowerSGD", NeurIPS 2019.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

_ENTRIES_PER_STRIP_ENTRY = 6
_MOST_AXES = 8  # each costs time in proportion to the size of the matrix
_YOUNG, _FOLLOWED_EVERY = 8, 2  # steps in each of which the axes follow the mean, and the steps between later ones
_NEWEST_AXES, _NEWEST_SIZES, _NEWEST_BULK = 0.15, 0.08, 0.2  # the weights of the newest mean in moving averages
_LEAST_SIZE = 0.01  # of a row's or column's mean square, relative to that of the matrix
_LARGEST_FACTOR = 0.95  # of the prediction; below 1, so that it forgets
_TINY = 1e-30


class Parts(NamedTuple):
    """The flat parts of a matrix: those of the equations above, and the factor c (1,)."""

    bulk: Tensor
    strips: Tensor
    core: Tensor
    factor: Tensor


def count_axes(rows: int, columns: int) -> int:
    """Return the number of main axes of a matrix."""
    return max(1, min(_MOST_AXES, round(rows * columns / (rows + columns) / _ENTRIES_PER_STRIP_ENTRY)))


def count_entries(rows: int, columns: int) -> tuple[int, int, int, int]:
    """Return the lengths of a matrix's `Parts`."""
    axes = count_axes(rows, columns)
    return rows * columns, axes * (rows + columns), axes * axes, 1


class _Side:
    """What the means have shown of the rows of a matrix, or of its columns."""

    def __init__(self, size: int, axes: int, device: torch.device) -> None:
        # The first axes only need to be unrelated to the gradient, and equal on all workers.
        start = np.random.RandomState(size).standard_normal((size, axes))
        self.sketch = torch.from_numpy(start).to(device) * _TINY**0.5
        self.squares = self.sketch.new_full((size,), _TINY**0.5)
        self.derive()

    def derive(self) -> None:
        """Compute the axes and the scales from the moving averages."""
        axes, triangle = torch.linalg.qr(self.sketch)
        self.exact_axes = axes * torch.where(triangle.diagonal() < 0, -1, 1)  # so that residuals keep their meaning
        self.axes = self.exact_axes.float()
        relative = self.squares / self.squares.mean().clamp_min(_TINY)
        self.scales = (relative + _LEAST_SIZE).sqrt().sqrt().float()

    def follow(self, product: Tensor, squares: Tensor) -> None:
        """Move towards the axes (size, r) and the squared lengths (size,) of a mean."""
        lengths = torch.linalg.vector_norm(self.sketch.T @ self.exact_axes, dim=0)
        self.sketch = (self.exact_axes * lengths.clamp_min(_TINY**0.5)).lerp_(product, _NEWEST_AXES)
        self.squares.lerp_(squares / squares.sum().clamp_min(_TINY), _NEWEST_SIZES)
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

    def split(self, gradient: Tensor, weight: float, out: Parts) -> None:
        """Write the parts of a gradient (m, n) times a weight."""
        u = self._left.axes
        v = self._right.axes
        x = torch.mul(gradient, (weight / self._left.scales)[:, None], out=out.bulk.view_as(self._prediction))
        x.div_(self._right.scales)
        y, z = self._view_strips(out.strips)
        torch.mm(v.T, x.T, out=y)
        torch.mm(u.T, x, out=z)
        core = torch.mm(z, v, out=out.core.view(self._axes, -1))
        z.addmm_(core, v.T, alpha=-1)
        x.addmm_(torch.cat([y, u.T]).T, torch.cat([v.T, z]), alpha=-1)
        y.addmm_(core.T, u.T, alpha=-1)
        prediction = self._prediction.view(-1)
        factor = (out.bulk.dot(prediction) / prediction.dot(prediction)).nan_to_num_(0.0)
        out.factor.copy_(factor.clamp_(-_LARGEST_FACTOR, _LARGEST_FACTOR))
        out.bulk.addcmul_(prediction, out.factor, value=-1)

    def join(self, mean: Parts, step: int) -> Tensor:
        """Return the gradient (m, n) of the mean parts, which are donated, and learn from it."""
        # Only some processors fuse a product and a sum, so these stay separate operations.
        x = mean.bulk.view_as(self._prediction)
        other = self._prediction * mean.factor
        x.add_(other)
        self._prediction.add_(torch.sub(x, self._prediction, out=other).mul_(max(_NEWEST_BULK, 1 / (step + 1))))
        u = self._left.exact_axes
        v = self._right.exact_axes
        y, z = self._view_strips(mean.strips.double())
        core = mean.core.double().view(self._axes, -1)
        y.addmm_(core.T, u.T)
        x.add_(other.copy_(torch.cat([y, u.T]).T @ torch.cat([v.T, z])))
        scaled = x.double() if step < _YOUNG or step % _FOLLOWED_EVERY == 0 else None
        x.mul_(self._left.scales[:, None]).mul_(self._right.scales)
        if scaled is not None:
            self._follow(scaled)
        return x

    def _follow(self, x: Tensor) -> None:
        """Follow a scaled mean, which is donated. Each mean counts equally, however long it is."""
        x.div_(torch.linalg.vector_norm(x).clamp_min(_TINY))
        left = x @ (x.T @ self._left.exact_axes)
        right = x.T @ (x @ self._right.exact_axes)
        rows = self._left.scales.double().square()
        columns = self._right.scales.double().square()
        x.square_()
        self._left.follow(left, rows * (x @ columns))
        self._right.follow(right, columns * (rows @ x))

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
