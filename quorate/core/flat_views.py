"""Reads and writes slices of a flat vector (d,), whether it is one tensor or a view of a model's own tensors.

Moving a user's parameters into one flat tensor would be simpler, but would change their dtypes and storage.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Self

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.trees import Tree, branch, map_tree


class FlatView(Tensor):
    """A vector (d,) without memory of its own, which a user's loop gives to programs with `Traits.works_in_place`.

    It is a `Tensor` so that it can be a leaf of a program's state. PyTorch's operators refuse it.

    Args:
        template: A tensor with the vector's length, dtype and device.
    """

    has_shared_entries = False
    """Whether two slices may have the same memory, so that all must be read before one is written."""
    has_narrow_entries = False
    """Whether some of its tensors have fewer than 32 bits, whatever the vector's dtype."""
    compensation: FlatView | None = None
    """What an optimizer with Kahan summation has yet to add to these entries."""

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        return torch.empty(0, device="cpu").as_subclass(cls)

    def __init__(self, template: Tensor) -> None:
        self.template = template

    def __len__(self) -> int:
        return len(self.template)

    def __repr__(self) -> str:  # type: ignore[override]
        return f"{type(self).__name__}({len(self)})"

    @classmethod
    def __torch_function__(cls, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Answer questions about shape, dtype and device, and refuse all other operations."""
        if func.__name__ in ("__get__", "numel", "element_size", "is_complex", "untyped_storage"):
            answer = func(args[0].template)
            if not isinstance(answer, Tensor):
                return answer
        raise QuorateError(
            f"the program calls `{func.__name__}` on your loop's parameters or gradients, which are no flat tensor",
            "leave out `works_in_place=True` in the program's `Traits`, so that it gets copies",
        )

    def read(self, place: slice, out: Tensor, views: dict[str, Any] | None = None) -> Tensor:
        """Copy a slice into `out`, and return `out`; see `read_slice`."""
        raise NotImplementedError

    def write(self, place: slice, values: Tensor, views: dict[str, Any] | None = None) -> None:
        """Overwrite a slice."""
        raise NotImplementedError

    def add_to(self, place: slice, values: Tensor) -> None:
        """Add values to a slice."""
        raise NotImplementedError

    def find_contiguous(self, place: slice) -> list[tuple[int, Tensor]]:
        """Return writable flat views of the long contiguous parts of a slice, each after its offset in (d,)."""
        return []

    def sample(self, stride: int, stop: int) -> Tensor:
        """Return a copy of the entries `[:stop:stride]`."""
        raise NotImplementedError

    def extend_crc(self, crc: int) -> int:
        """Return the CRC-32 of some bytes followed by those of the entries, given that of the first."""
        raise NotImplementedError

    def exchange(self, *arguments: Any) -> Coroutine[Any, Any, tuple[Tensor, Tree]]:
        """Replace gradients by their aggregate, given an exchange, its state, the step's context and the weights."""
        raise QuorateError(
            "the program exchanges the parameters of your loop, which are no flat tensor",
            "leave out `works_in_place=True` in the program's `Traits`, so that it gets copies",
        )


def make_template(length: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return read-only zeros (length,) that have the memory of one entry."""
    return torch.zeros(1, dtype=dtype, device=device).expand(length)


def get_template(vector: Tensor, device: torch.device | None = None) -> Tensor:
    """Return an ordinary tensor with a vector's length and dtype, on `device` or else on the vector's."""
    device = device or vector.device
    if isinstance(vector, FlatView) or vector.device != device:
        return make_template(len(vector), vector.dtype, device)
    return vector


def is_narrow(vector: Tensor) -> bool:
    """Return whether a real vector holds any of its entries in fewer than 32 bits."""
    if isinstance(vector, FlatView):
        return vector.has_narrow_entries and not vector.is_complex()
    return vector.element_size() < 4


def materialize(vector: Tensor, device: torch.device | None = None) -> Tensor:
    """Return a vector's values as an ordinary tensor, on `device` or else on the vector's; copy only if necessary."""
    device = device or vector.device
    if isinstance(vector, FlatView):
        return vector.read(slice(0, len(vector)), torch.empty(len(vector), dtype=vector.dtype, device=device))
    return vector.to(device)


def read_slice(vector: Tensor, place: slice, out: Tensor, views: dict[str, Any] | None = None) -> Tensor:
    """Copy a slice of a vector into `out`, and return `out`.

    Args:
        views: A cache for all calls with this slice and this `out`, which saves two operators for each parameter.
    """
    if isinstance(vector, FlatView):
        return vector.read(place, out, views)
    return out.copy_(vector[place])


def write_slice(vector: Tensor, place: slice, values: Tensor, views: dict[str, Any] | None = None) -> Tensor:
    """Overwrite a slice of a vector, and return the vector; `views` is as in `read_slice`."""
    if isinstance(vector, FlatView):
        vector.write(place, values, views)
        return vector
    target = vector[place]
    if target.device != values.device or target.data_ptr() != values.data_ptr():
        target.copy_(values)
    return vector


def add_to_slice(vector: Tensor, place: slice, values: Tensor) -> None:
    """Add values (n,) to a slice of a vector, which may be on another device."""
    if isinstance(vector, FlatView):
        vector.add_to(place, values)
    else:
        vector[place].add_(values.to(vector.device))


def find_contiguous(vector: Tensor, place: slice) -> list[tuple[int, Tensor]]:
    """Return views of the parts of a slice that are worth working on in place; see `FlatView.find_contiguous`."""
    if isinstance(vector, FlatView):
        return vector.find_contiguous(place)
    return [(place.start, vector[place])]


def move_state(state: Tree, device: torch.device) -> Tree:
    """Return a state on a device; tensors that are there already are not copied."""
    return map_tree(lambda tensor: tensor.to(device), state)


def load_state(state: Tree, place: slice | None, stored: torch.dtype, like: Tensor) -> Tree:
    """Return a state for computing with tensors like `like`; it shares memory unless it had to be converted.

    Args:
        place: The slice to take of each tensor; None for the whole state, whose tensors may have any shape.
        stored: The model's dtype. Tensors of this dtype get that of `like`.
    """

    def load(tensor: Tensor) -> Tensor:
        if place is not None:
            tensor = tensor[place]
        if tensor.dtype == stored:
            return tensor.to(like)
        return tensor.to(like.device)

    return map_tree(load, state)


def store_state(state: Tree, place: slice | None, changed: Tree) -> Tree:
    """Return a state with what `load_state` took from it replaced; its tensors keep their devices and dtypes."""
    result = dict(changed)
    for name, new in changed.items():
        old = state.get(name)
        if isinstance(new, Mapping):
            result[name] = store_state(branch(state, name), place, new)
        elif isinstance(old, Tensor) and place is None:
            result[name] = new.to(old)
        elif isinstance(old, Tensor) and place is not None:
            result[name] = write_slice(old, place, new)
    return result
