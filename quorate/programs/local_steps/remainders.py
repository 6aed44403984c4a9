"""Keeps what rounding takes off a merge into parameters of 16 bits.

The mean of many workers' changes is often less than the gap between two values of bfloat16. Rounding would undo such a
merge, and the worker would send the difference to the average as its next progress.

An optimizer with Kahan summation has such a remainder of its own. Merges use that, or each weight would have two
rounding errors, and the average would lack the progress in the optimizer's.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from quorate.core.flat_views import FlatView, is_narrow, read_slice, write_slice
from quorate.core.trees import Tree, leaf

REMAINDER = "remainder"
"""The key in a worker's state."""
_LARGEST = torch.finfo(torch.bfloat16).eps / 2  # relative error of a rounding


def restore_rounding(parameters: Tensor, own: Tree, device: torch.device) -> Tree:
    """Return the part of a worker's state that has the remainder (d,); it is empty if the parameters need none."""
    if not is_narrow(parameters):
        return {}
    if REMAINDER in own:
        return {REMAINDER: leaf(own, REMAINDER).to(device)}
    return {REMAINDER: torch.zeros(len(parameters), dtype=torch.float32, device=device)}


def view_unrounded(parameters: Tensor, rounding: Tree) -> Tensor:
    """Return the vector (d,) that rounds read and write, given the result of `restore_rounding`."""
    if not rounding:
        return parameters
    return _UnroundedView(parameters, leaf(rounding, REMAINDER))


class _UnroundedView(FlatView):
    """The sum of parameters (d,) and their remainder (d,), which may be on another device."""

    def __init__(self, parameters: Tensor, remainder: Tensor) -> None:
        super().__init__(parameters)
        self._parameters = parameters
        self._remainder = remainder
        self._compensation = parameters.compensation if isinstance(parameters, FlatView) else None

    def read(self, place: slice, out: Tensor, views: dict[str, Any] | None = None) -> Tensor:
        """Copy a slice into `out`, and return `out`."""
        read_slice(self._parameters, place, out, views)
        # A value may have shrunk since its merge. A pruned weight must stay 0, and a variance positive.
        limit = out.abs().mul_(_LARGEST)
        remainder = self._remainder[place].to(out)
        if self._compensation is not None:
            remainder = self._compensation.read(place, torch.empty_like(out)).add_(remainder)
        remainder = torch.minimum(remainder, limit)
        return out.add_(remainder.clamp_(min=limit.neg_()))

    def write(self, place: slice, values: Tensor, views: dict[str, Any] | None = None) -> None:
        """Round values into a slice of the parameters, and keep the rest."""
        write_slice(self._parameters, place, values, views)
        remainder = self._remainder[place]
        if (remainder.device, remainder.dtype) == (values.device, values.dtype):
            own_views = None if views is None else views.setdefault(REMAINDER, {})
            rounded = read_slice(self._parameters, place, remainder, own_views)
        else:
            rounded = read_slice(self._parameters, place, torch.empty_like(values))
        rest = torch.sub(values, rounded, out=rounded)
        if self._compensation is not None:
            self._compensation.write(place, rest)
            rest.sub_(self._compensation.read(place, torch.empty_like(rest)))
        write_slice(self._remainder, place, rest)

    def add_to(self, place: slice, values: Tensor) -> None:
        """Add values to a slice."""
        self.write(place, self.read(place, torch.empty_like(values)).add_(values))
