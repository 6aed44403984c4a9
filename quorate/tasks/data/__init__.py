"""Training and test data: inputs and targets as tensors."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, ClassVar, Self

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.core.prng import Rand

SKIP = "skip"
"""The setting of every task that leaves out damaged samples; see `quorate.tasks.data.damaged`."""
_HASHED = 1 << 28  # bytes
_MOST_PINNED = 1 << 28  # bytes; torch never returns pinned memory to the system
_WIDENED = 1 << 19  # tokens at a time
_readable: ContextVar[bool] = ContextVar("readable", default=False)


@contextmanager
def readable() -> Iterator[None]:
    """Within the context, loading a task also checks that its samples can be read.

    A run enters it once, so that its processes don't each repeat the check.
    """
    token = _readable.set(True)
    try:
        yield
    finally:
        _readable.reset(token)


def must_be_readable() -> bool:
    """Return whether loading a task should currently check for damaged samples; see `readable`."""
    return _readable.get()


@dataclass(frozen=True)
class Data:
    """Samples with their targets, in memory.

    Args:
        x: (n, ...), one entry per sample: a tensor, an array, a data frame or a list of numbers.
        y: (n, ...), the targets; partitions by label need integer class labels.
        key: (n,), integers: the owner of each sample (a writer, a hospital), for natural partitions.
        sampling_weights: (n,), in proportion to which samples are drawn; None: each is drawn once in an epoch.

    Raises:
        DataError: if x, y and key differ in n, or don't hold numbers.

    Example:
        >>> data = quorate.Data(torch.zeros(3, 4), torch.tensor([0, 1, 1]), key=torch.tensor([7, 7, 9]))
        >>> len(data)
        3
    """

    x: Tensor
    y: Tensor
    key: Tensor | None = None
    sampling_weights: Tensor | None = None
    columns: Sequence[str] | None = field(default=None, init=False, repr=False, compare=False)
    """The names of the inputs' columns, if x was a data frame."""
    damage: Any = field(default=None, init=False, repr=False, compare=False)
    """The damaged samples that were left out; see `quorate.tasks.data.damaged.Damage`."""
    origins: Tensor | None = field(default=None, init=False, repr=False, compare=False)
    """The people from whom each sample comes, (n, k), when read at a site; see `quorate.tasks.people.origins`."""
    has_copies: bool = field(default=False, init=False, repr=False, compare=False)
    """Whether the indices of a DataLoader's sampler have repeated some samples."""
    device: torch.device = field(default=torch.device("cpu"), init=False, repr=False, compare=False)
    """The device to which `take` moves each batch; see `with_device`."""

    in_memory: ClassVar[bool] = True
    """Whether all samples are in the tensors `x` and `y`."""
    absent: ClassVar[bool] = False
    """Whether this machine lacks the real samples, and holds only placeholders that show their shapes."""
    of_parties: ClassVar[bool] = False
    """Whether other machines may have some columns of the samples."""
    read_ahead: ClassVar[int] = 0
    """Number of batches that are worth reading before they are needed."""
    _is_ragged: ClassVar[bool] = False
    """Whether `take` pads each batch to its own length, and `x` is only built on demand."""

    if TYPE_CHECKING:  # the arguments are converted to tensors

        def __init__(
            self, x: Sized, y: Sized, key: Sized | None = None, sampling_weights: Tensor | None = None
        ) -> None: ...

    def __post_init__(self) -> None:
        """Keep a data frame's column names, convert `x`, `y` and `key` to tensors, and check their lengths."""
        if hasattr(self.x, "columns"):
            object.__setattr__(self, "columns", [str(each) for each in self.x.columns])
        for name in ("x", "y", "key"):
            given = getattr(self, name)
            if given is not None and not isinstance(given, Tensor):
                object.__setattr__(self, name, as_tensor(given, name))
        lengths = [len(self.x), len(self.y)] + ([len(self.key)] if self.key is not None else [])
        if len(set(lengths)) != 1:
            raise DataError(f"x, y and key must hold one entry per sample, but hold {', '.join(map(str, lengths))}")

    def __len__(self) -> int:
        return len(self.x)

    def _list_tensors(self) -> list[Tensor]:
        """Return the tensors in which samples in memory are stored."""
        return [self.x, self.y]

    def _with_samples(self, x: Tensor, y: Tensor, weights: Tensor | None = None) -> Data:
        """Return other samples, with their sampling weights, whose batches are padded as those of these data."""
        return Data(x, y, None, weights)

    def require_all(self) -> None:
        """Raise if part of the data is missing on this machine; called by runs that need all of it locally.

        Raises:
            DataError: naming the missing file.
        """

    def to(self, device: torch.device | str) -> Data:
        """Return a copy with all samples moved to a device, and without `key`."""
        return Data(self.x.to(device), self.y.to(device), None, self.sampling_weights).set_origins(self.origins)

    def with_device(self, device: torch.device | str) -> Data:
        """Return a copy without `key` whose samples stay on the CPU, and whose `take` moves each batch to a device."""
        held = self.to("cpu")
        if torch.device(device) != held.device:
            held = copy(held)
            object.__setattr__(held, "device", torch.device(device))
        return held

    def move_batch(self, x: Any, y: Any) -> tuple[Any, Any]:
        """Return the inputs and targets of a batch on `device`."""
        return (x, y) if self.device.type == "cpu" else (to_device(x, self.device), to_device(y, self.device))

    def set_origins(self, origins: Tensor | None, positions: Tensor | None = None) -> Self:
        """Record the people from whom these samples come, and return `self`.

        Args:
            origins: (m, k), the origins of the rows from which these samples were taken; None if they are unknown.
            positions: indices of these samples among the m rows, or a mask (m,); None: all.
        """
        if origins is not None:
            object.__setattr__(self, "origins", origins if positions is None else origins[positions])
        return self

    def take(self, indices: Tensor, rand: Rand, stream: Sequence[str | int] = ()) -> tuple[Any, Any]:
        """Return the inputs and targets of a batch.

        Args:
            indices: (b,), positions in the data.
            rand: the run's random stream; only samples that are read one by one use it.
            stream: names that identify the batch's substream of `rand`.
        """
        return self.move_batch(self.x[indices], self.y[indices])

    def digest(self) -> str | None:
        """Return a hash of the data, used to detect changes; None if hashing would take too long.

        Above 256 MB, it covers the targets and an evenly spaced subset of the inputs.
        """
        return hash_tensors(self.x[:: digest_stride(self.x.numel() * self.x.element_size())], self.y)

    def expect(self, indices: Tensor, rand: Rand, stream: Sequence[str | int]) -> None:
        """Prefetch a batch for a later `take` with the same arguments; does nothing for samples in memory."""

    def batches(self, size: int) -> Iterator[tuple[Any, Any]]:
        """Yield all samples in their order, in batches of at most `size`, for an evaluation."""
        return zip(self.x.split(size), self.y.split(size), strict=True)

    def take_for_evaluation(self, indices: Tensor) -> list[tuple[Any, Any]]:
        """Return the samples at `indices` as a list of batches.

        There is one batch, or one per sample if the samples can't be stacked.
        """
        return [self.take(indices, Rand(0), ("evaluation",))]

    def find_padding(self) -> float | None:
        """Return the value that pads the targets of short samples in a batch; None if there is no padding."""
        return None


@dataclass(frozen=True)
class CompactData(Data):
    """A large corpus in 3 or 5 bytes for each token instead of 12: x is int16 or int32, and y is bool.

    Batches and the digest are those of `Data(x.long(), y * weight)`. Models and the loss take both forms.

    Args:
        weight: the value of y in a batch at the tokens that count in the loss.
    """

    weight: float = 1.0

    def to(self, device: torch.device | str) -> Data:
        """Return a copy with the compact `x` and `y` on the device, and without `key`."""
        return replace(self, x=self.x.to(device), y=self.y.to(device), key=None).set_origins(self.origins)

    def take(self, indices: Tensor, rand: Rand, stream: Sequence[str | int] = ()) -> tuple[Tensor, Tensor]:
        """Return the batch at `indices`, with tokens widened to int64 and the mask `y` scaled by `weight`."""
        return self.move_batch(self.x[indices].long(), self.y[indices] * self.weight)

    def batches(self, size: int) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield batches with tokens widened to int64 and the mask `y` scaled by `weight`."""
        return ((x.long(), y * self.weight) for x, y in super().batches(size))

    def digest(self) -> str | None:
        """Hash the tokens (strided if large) and the weights in their widened form, chunk by chunk."""
        hashed, rows = blake2b(digest_size=16), max(1, _WIDENED // self.x.shape[1])
        for x in self.x[:: digest_stride(self.x.numel() * torch.int64.itemsize)].split(rows):
            hashed.update(x.cpu().long().contiguous().numpy().data)
        for y in self.y.split(rows):
            hashed.update((y.cpu() * self.weight).numpy().data)
        return hashed.hexdigest()


def digest_stride(size: int) -> int:
    """Return the stride at which samples are hashed, so that inputs of `size` bytes stay within the hashing limit."""
    return max(1, -(-size // _HASHED))


def hash_tensors(*tensors: Tensor) -> str:
    """Return a hex digest of the tensors' raw bytes."""
    hashed = blake2b(digest_size=16)
    for part in tensors:
        hashed.update(part.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)
    return hashed.hexdigest()


def epoch_order(n: int, generator: torch.Generator, weights: Tensor | None = None) -> Tensor:
    """Return an epoch's sample indices (n,): a permutation or, with sampling weights (n,), draws with replacement."""
    if weights is None or not n or not bool(weights.any()):
        return torch.randperm(n, generator=generator)
    return torch.multinomial(weights, n, replacement=True, generator=generator)


def to_device(value: Any, device: torch.device | str) -> Any:
    """Return a tensor, or a tuple or mapping of tensors, on a device."""
    if isinstance(value, Mapping):
        return {name: to_device(each, device) for name, each in value.items()}
    if type(value) in (tuple, list):
        return tuple(to_device(each, device) for each in value)
    if torch.device(device).type == "cuda" and _can_pin(value):
        # A copy from pageable memory would wait for all queued work. torch reuses the pinned block once it is read.
        return value.pin_memory().to(device, non_blocking=True)
    return value.to(device) if hasattr(value, "to") else value


def _can_pin(value: Any) -> bool:
    """Return whether a value is a dense CPU tensor of which `pin_memory` makes a private copy of moderate size."""
    if type(value) is not Tensor or not value.is_cpu or value.layout != torch.strided or value.is_nested:
        return False
    return value.is_contiguous() and value.nbytes <= _MOST_PINNED and not value.is_pinned()


def _mixed_frame_to_array(given: Any) -> Any:
    """Convert a pandas frame with mixed numeric dtypes to a float64 array; return anything else unchanged."""
    kinds = (
        {getattr(each, "kind", "O") for each in getattr(given, "dtypes", ())} if hasattr(given, "columns") else set()
    )
    return given.to_numpy(dtype=np.float64) if len(kinds) > 1 and kinds <= set("biuf") else given


def as_tensor(given: Any, name: str) -> Tensor:
    """Convert array-like data to a tensor: floats in torch's default dtype, integers as int64.

    Args:
        given: an array, a data frame or a list.
        name: the argument's name, for error messages.

    Raises:
        DataError: if it does not hold numbers.
    """
    try:
        array = np.ascontiguousarray(_mixed_frame_to_array(given))
        found = torch.from_numpy(array if array.flags.writeable else array.copy())  # pandas lends its own memory
    except (TypeError, ValueError) as error:
        raise DataError(
            f"`{name}` must hold numbers, in rows of one length; got {type(given).__name__}: {str(error)[:80]}",
            "convert text and categories to numbers first",
        ) from error
    if found.is_floating_point():
        return found.to(torch.get_default_dtype())
    return found if found.dtype == torch.bool else found.long()
