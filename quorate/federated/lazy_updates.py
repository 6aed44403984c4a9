"""Lazy tensors: a client's parameters or update in factored form, which is multiplied out only when it is read.

Thousands of simulated clients that do one or two local steps change their parameters by matrices of low rank. Any torch
function takes a `LazyUpdate` like another tensor; the server, which needs only the sum of many, adds up the factors.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any, Protocol

import torch
from torch import Tensor

from quorate.core.torch_internals import make_subclass


class UpdateBatch(Protocol):
    """The changes of several clients' parameters since a common start."""

    start: Tensor
    count: int
    """Number of clients."""

    def parameters(self, client: int) -> Tensor:
        """Return one client's parameters (d,) as a newly allocated tensor."""

    def add(self, total: Tensor, weights: Sequence[float]) -> None:
        """Add the weighted sum of all clients' changes to a total (d,), in place."""

    def squares(self) -> Tensor:
        """Return the squared L2 norm of each client's change, (count,)."""


class LazyUpdate(Tensor):
    """One client's parameters (d,), or its update: the start minus the parameters.

    The first function that reads the values materialises them; from then on the tensor has memory, and can be written.
    """

    changes: UpdateBatch
    client: int
    is_update: bool
    """Whether it is the update, and not the parameters."""
    _dense: Tensor | None

    @staticmethod
    def from_batch(changes: UpdateBatch, client: int, *, is_update: bool = False) -> LazyUpdate:
        """Create the lazy parameters, or the lazy update, of one client of a batch."""
        made = make_subclass(LazyUpdate, _meta_tensor(changes.start.shape, changes.start.dtype))
        made.changes, made.client, made.is_update, made._dense = changes, client, is_update, None
        return made

    @classmethod
    def __torch_function__(
        cls,
        func: Callable[..., Any],
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        """Materialise the arguments, and call the function."""
        if func is torch.dot and args[0] is args[1]:
            only: LazyUpdate = args[0]
            if only.is_lazy and only.is_update:
                return only.changes.squares()[only.client]
        named = {name: _materialize_nested(value) for name, value in (kwargs or {}).items()}
        return func(*(_materialize_nested(each) for each in args), **named)

    def __rsub__(self, other: Any) -> Tensor:
        """Return `other - self`, which stays lazy if `other` is the batch's starting parameters."""
        if other is self.changes.start and self.is_lazy and not self.is_update:
            return LazyUpdate.from_batch(self.changes, self.client, is_update=True)
        difference: Tensor = other - self.materialize()
        return difference

    @property
    def dtype(self) -> torch.dtype:  # type: ignore[override]
        """The dtype of the starting parameters."""
        return self.changes.start.dtype

    @property
    def shape(self) -> torch.Size:  # type: ignore[override]
        """The shape of the starting parameters."""
        return self.changes.start.shape

    def dim(self) -> int:
        """Return 1."""
        return 1

    def numel(self) -> int:
        """Return the number of elements, without materialising the tensor."""
        return self.changes.start.numel()

    def element_size(self) -> int:
        """Return the bytes of an entry."""
        return self.changes.start.element_size()

    @property
    def is_lazy(self) -> bool:
        """Whether the values have not been read yet."""
        return self._dense is None

    def materialize(self) -> Tensor:
        """Compute the dense values on first use, cache them, and return them."""
        if self._dense is None:
            self._dense = self.changes.parameters(self.client)
            if self.is_update:
                self._dense.neg_().add_(self.changes.start)
        return self._dense


@cache
def _meta_tensor(shape: torch.Size, dtype: torch.dtype) -> Tensor:
    return torch.empty(shape, dtype=dtype, device="meta")


def _materialize_nested(value: Any) -> Any:
    """Materialise a `LazyUpdate`, also inside lists and tuples; return any other value unchanged."""
    if isinstance(value, LazyUpdate):
        return value.materialize()
    if isinstance(value, list | tuple) and not isinstance(value, torch.Size):
        return type(value)([_materialize_nested(each) for each in value])
    return value


def materialize_tensor(tensor: Tensor) -> Tensor:
    """Return the dense values of a `LazyUpdate`; return any other tensor unchanged."""
    return tensor.materialize() if isinstance(tensor, LazyUpdate) else tensor


class UnchangedParameters:
    """The `UpdateBatch` of one client whose parameters equal the start, as in a dry run.

    Args:
        start: (d,) the starting parameters.
    """

    count = 1

    def __init__(self, start: Tensor) -> None:
        self.start = start

    def parameters(self, client: int) -> Tensor:
        """Return a copy of the start."""
        return self.start.clone()

    def add(self, total: Tensor, weights: Sequence[float]) -> None:
        """Add nothing."""

    def squares(self) -> Tensor:
        """Return the squared norm of the change: a single zero, of shape (1,)."""
        return self.start.new_zeros(1)


class UpdateSum:
    """A weighted sum of lazy updates, which stay in factored form."""

    def __init__(self) -> None:
        self._batches: dict[int, tuple[UpdateBatch, dict[int, float]]] = {}

    def add_if_lazy(self, update: Tensor, weight: float) -> bool:
        """Add an update if it is lazy, as those of simulated clients may be; return whether it is."""
        if not (isinstance(update, LazyUpdate) and update.is_lazy and update.is_update):
            return False
        _, weights = self._batches.setdefault(id(update.changes), (update.changes, {}))
        weights[update.client] = weights.get(update.client, 0.0) - weight
        return True

    def add_to(self, total: Tensor) -> None:
        """Add the sum to a total (d,), in place."""
        for changes, weights in self._batches.values():
            changes.add(total, [weights.get(client, 0.0) for client in range(changes.count)])
