"""Frozen weights that stay in memory as they are stored, and are converted to float32 only while they are used.

A `FrozenWeight` is a float32 tensor for all code that uses it, so that any architecture, `peft` and `torch.vmap` work
with it unchanged. Its views are not converted either. Autograd therefore saves the stored weight for the backward pass,
and at any time only the weight of one layer exists in float32. The conversion from bfloat16 and float16 is exact, so
results have the bits of a model that was converted as a whole. Under autocast, a GPU converts straight to its dtype.
"""

from __future__ import annotations

import copy
import threading
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from quorate.core.precision import HALF_DTYPES
from quorate.core.torch_internals import (
    aten_to_copy,
    aten_unsafe_view,
    disabled_torch_function,
    get_schema,
    make_wrapper_subclass,
    tree_leaves,
    tree_map_only,
)

_aten = torch.ops.aten
_VIEWS = {aten_unsafe_view} | frozenset(
    getattr(_aten, name)
    for name in (
        *("t", "transpose", "permute", "view", "expand", "squeeze", "unsqueeze"),
        *("select", "slice", "split", "split_with_sizes", "unbind"),
    )
)
_PRODUCTS = frozenset([_aten.mm.default, _aten.addmm.default, _aten.linear.default])
_MOST_REUSED = 1 << 26  # numbers of the buffer; the system's allocator returns larger ones reliably
_CACHED = 1 << 19  # numbers that stay in a core's cache between their conversion and their use
_FEW_ROWS = 8  # of an input, up to which reading the weight takes longer than the product
_buffers = threading.local()


class Encoded(Protocol):
    """A weight's values in a compact, read-only form."""

    @property
    def tensor(self) -> Tensor:
        """The tensor that holds most of the bytes."""

    @property
    def nbytes(self) -> int:
        """The total size in bytes."""

    def decode(self, begin: int, end: int, out: Tensor | None = None) -> Tensor:
        """Return the elements from `begin` to `end` as float32, (end - begin,), writing into `out` if it is given."""

    def decode_as(self, begin: int, end: int, dtype: torch.dtype) -> Tensor:
        """Return the same elements in a dtype, without a float32 copy; the result may be a view of `tensor`."""

    def to(self, device: torch.device) -> Encoded:
        """Return the same encoded values on a device."""


@dataclass(frozen=True)
class Stored:
    """Values (n,) kept in their checkpoint's dtype; see `Encoded`."""

    tensor: Tensor

    @property
    def nbytes(self) -> int:
        return self.tensor.nbytes

    def decode(self, begin: int, end: int, out: Tensor | None = None) -> Tensor:
        """Return the values from `begin` to `end` as float32, or copy them into `out` if it is given."""
        return self.tensor[begin:end].float() if out is None else out.copy_(self.tensor[begin:end])

    def decode_as(self, begin: int, end: int, dtype: torch.dtype) -> Tensor:
        """Return the values from `begin` to `end` in a dtype; a view if they are stored in it."""
        return self.tensor[begin:end].to(dtype)

    def to(self, device: torch.device) -> Stored:
        return Stored(self.tensor.to(device))


@dataclass
class _Memory:
    """The storage that a frozen weight and its views share.

    Args:
        size: The number of elements of the whole weight.
        is_written: Whether the weight was written to, so that `encoded` is a float32 tensor of its own.
    """

    encoded: Encoded
    size: int
    is_written: bool = False

    def copy_to(self, device: torch.device) -> _Memory:
        """Return an independent copy, which shares the bytes until one of the two is written to."""
        encoded = Stored(self.encoded.tensor.clone()) if self.is_written else self.encoded
        return _Memory(encoded if device == encoded.tensor.device else encoded.to(device), self.size, self.is_written)

    def make_writable(self) -> None:
        """Permanently decode the weight so that it can be modified.

        RWKV, for example, rescales weights in evaluation mode.
        """
        if not self.is_written:
            self.encoded, self.is_written = Stored(self.encoded.decode(0, self.size).clone()), True


class FrozenWeight(Tensor):
    """A tensor whose values are decoded for each operation; see `wrap_encoded`."""

    _memory: _Memory
    __torch_function__ = disabled_torch_function  # type: ignore[assignment]

    @staticmethod
    def __new__(
        cls: Any, memory: _Memory, shape: Sequence[int], strides: Sequence[int], offset: int, dtype: torch.dtype
    ) -> FrozenWeight:
        """Create a view of the shared storage with the given shape, strides and offset."""
        device = memory.encoded.tensor.device
        made: FrozenWeight = make_wrapper_subclass(cls, shape, strides, offset, dtype=dtype, device=device)
        made._memory = memory
        return made

    def decode(self, *, briefly: bool = False) -> Tensor:
        """Return the values as an ordinary tensor with the same strides.

        Args:
            briefly: Whether the result is only read, and only until this thread's next such call, which may overwrite
            it.
        """
        begin = int(self.storage_offset())
        extent = 1 + sum((size - 1) * stride for size, stride in zip(self.shape, self.stride(), strict=True))
        extent = extent if self.numel() else 0
        if self.dtype in HALF_DTYPES.values() and not self._is_in_main_memory and not self._memory.is_written:
            flat = self._memory.encoded.decode_as(begin, begin + extent, self.dtype)
            if not briefly and self._memory.encoded.tensor.dtype == self.dtype:
                flat = flat.clone()  # the caller may write to it
            return flat.as_strided(self.shape, self.stride())
        out = _take_buffer(extent) if briefly and self._is_in_main_memory and extent <= _MOST_REUSED else None
        flat = self._memory.encoded.decode(begin, begin + extent, out)
        return flat.to(self.dtype).as_strided(self.shape, self.stride())

    @property
    def _is_in_main_memory(self) -> bool:
        """Whether the encoded values are on the CPU."""
        return self._memory.encoded.tensor.is_cpu

    @property
    def nbytes(self) -> int:  # type: ignore[override]
        """The memory that the encoded tensor takes, in bytes."""
        return self._memory.encoded.nbytes * self.numel() // self._memory.size

    def untyped_storage(self) -> torch.UntypedStorage:
        """Return the storage of the encoded values, by which views of one weight are recognised."""
        return self._memory.encoded.tensor.untyped_storage()

    @property
    def data(self) -> Tensor:
        """The same tensor. `Module.to` assigns the moved weight to it."""
        return self.detach()

    @data.setter
    def data(self, value: Tensor) -> None:
        """Replace the weight's values, first wrapping a plain tensor as a `FrozenWeight` marked as written."""
        if not isinstance(value, FrozenWeight):
            memory = _Memory(Stored(value.detach().flatten()), value.numel(), is_written=True)
            value = FrozenWeight(memory, value.shape, _make_meta(value.shape).stride(), 0, value.dtype)
        Tensor.data.__set__(self, value)  # type: ignore[attr-defined]
        self._memory = value._memory

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        """Return a copy that shares the encoded values, and so takes no further memory."""
        found = self._view(self, self._memory.copy_to(self.device))
        vars(found).update({key: copy.deepcopy(each, memo) for key, each in vars(self).items() if key != "_memory"})
        return found

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Pickle the encoded values, without decoding them."""
        return FrozenWeight, (self._memory, self.shape, self.stride(), self.storage_offset(), self.dtype), vars(self)

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Restore the attributes, such as the mark of a parameter."""
        vars(self).update(state)

    def __repr__(self) -> str:  # type: ignore[override]
        """Describe the weight without decoding it."""
        return f"FrozenWeight(shape={tuple(self.shape)}, nbytes={self.nbytes})"

    def _view(self, like: Tensor, memory: _Memory | None = None, dtype: torch.dtype | None = None) -> FrozenWeight:
        """Return a view with the shape, strides and offset of another tensor."""
        place = like.shape, like.stride(), int(like.storage_offset())
        if torch.is_inference_mode_enabled() == self.is_inference():
            return FrozenWeight(memory or self._memory, *place, dtype or self.dtype)
        with torch.inference_mode(self.is_inference()):  # a view is of the same kind as its base
            return FrozenWeight(memory or self._memory, *place, dtype or self.dtype)

    def _convert(self, dtype: torch.dtype | None = None, device: torch.device | None = None, **_: Any) -> Tensor | None:
        """Return a copy for `Module.to` or autocast that is still encoded; None if it has to be decoded."""
        dtype, device = dtype or self.dtype, device or self.device
        if device.type == "meta":
            return _make_meta(self.shape).to(dtype)
        if self.dtype == torch.float32 and dtype.is_floating_point and not self._memory.is_written:
            return self._view(self, self._memory.copy_to(device), dtype)
        return None

    def _select_rows(self, indices: Tensor) -> Tensor | None:
        """Look up embedding rows, decoding only those selected; None if the encoding requires decoding all rows."""
        encoded = self._memory.encoded
        if not isinstance(encoded, Stored):
            return None
        rows = encoded.tensor[self.storage_offset() :].as_strided(self.shape, self.stride())
        return torch.embedding(rows, indices).to(self.dtype)

    def _linear_in_chunks(self, x: Tensor, bias: Tensor | None = None) -> Tensor:
        """Compute `linear(x, self, bias)` for a few input rows, decoding the weight in cache-sized chunks.

        The last bits may differ from those of `linear`.
        """
        (outputs, inputs), encoded = self.shape, self._memory.encoded
        begin, step, rows = int(self.storage_offset()), max(1, _CACHED // inputs), x.reshape(-1, inputs)
        pieces = list[Tensor]()
        for first in range(0, outputs, step):
            size, start = min(step, outputs - first) * inputs, begin + first * inputs
            pieces.append(
                nn.functional.linear(rows, encoded.decode(start, start + size, _take_buffer(size)).view(-1, inputs))
            )
        found = torch.cat(pieces, dim=1).view(*x.shape[:-1], outputs)
        return found if bias is None else found + bias

    @classmethod
    def __torch_dispatch__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        """Keep views and copies encoded, and compute all else with decoded weights."""
        kwargs, first, kind = kwargs or {}, args[0] if args else None, function.overloadpacket
        if isinstance(first, FrozenWeight):
            if kind in (_aten.detach, _aten.alias):
                return first._view(first)
            if kind in _VIEWS and function is not _aten.view.dtype:
                like = _make_meta([first._memory.size]).as_strided(first.shape, first.stride(), first.storage_offset())
                return tree_map_only(Tensor, first._view, function(like, *args[1:], **kwargs))
            if kind is aten_to_copy and (found := first._convert(**kwargs)) is not None:
                return found
            if function is _aten.to.dtype and args[1] in HALF_DTYPES.values():  # autocast in inference mode
                found = first._convert(args[1])
                if found is not None:
                    return found
            if kind is _aten.embedding and (found := first._select_rows(args[1])) is not None:
                return found
        if function in _PRODUCTS and sum(isinstance(each, FrozenWeight) for each in args) == 1:
            if function is _aten.linear.default and _is_bound_by_memory(*args[:2]):  # only inference mode passes it on
                return args[1]._linear_in_chunks(args[0], *args[2:])
            return function(
                *(each.decode(briefly=True) if isinstance(each, FrozenWeight) else each for each in args), **kwargs
            )
        written = _list_written(function, args, kwargs) if get_schema(function).is_mutable else []
        for each in written:
            each._memory.make_writable()
        decoded, named = tree_map_only(FrozenWeight, FrozenWeight.decode, (args, kwargs))
        found = function(*decoded, **named)
        return written[0] if written and isinstance(found, Tensor) else found


def _take_buffer(size: int) -> Tensor:
    """Return `size` elements of this thread's reusable float32 buffer for decoded weights on the CPU.

    With a new tensor for each layer, the heap grows by about a float32 model: the small activations that are kept for
    the backward pass settle in the gaps, so that the next weight doesn't fit there.
    """
    if len(getattr(_buffers, "floats", ())) < max(size, 1):
        with torch.inference_mode(False):
            _buffers.floats = torch.empty(max(size, 1), dtype=torch.float32, device="cpu")
    buffer: Tensor = _buffers.floats
    return buffer[:size]


def _is_bound_by_memory(x: Tensor, weight: Tensor) -> bool:
    """Return whether a linear layer on the CPU has so few inputs that converting its whole weight would dominate."""
    if not isinstance(weight, FrozenWeight) or weight.dim() != 2 or not weight.is_contiguous():
        return False
    is_plain = weight._is_in_main_memory and x.dtype == weight.dtype == torch.float32
    return is_plain and weight.numel() > _CACHED and 0 < x.numel() <= _FEW_ROWS * weight.shape[1]


def _make_meta(shape: Sequence[int]) -> Tensor:
    """Return an empty tensor of this shape on the "meta" device."""
    return torch.empty(shape, device="meta")


def _list_written(function: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> list[FrozenWeight]:
    """Return the frozen weights among an operation's arguments that it modifies in place."""
    declared = get_schema(function).arguments
    given = dict(zip((each.name for each in declared), args, strict=False)) | kwargs
    targets = [given.get(each.name) for each in declared if each.alias_info is not None and each.alias_info.is_write]
    return [each for each in tree_leaves(targets) if isinstance(each, FrozenWeight)]


def wrap_encoded(encoded: Encoded, shape: Sequence[int]) -> FrozenWeight:
    """Wrap encoded values as a `FrozenWeight`, which behaves like a contiguous float32 tensor of the given shape."""
    like = _make_meta(shape)
    return FrozenWeight(_Memory(encoded, like.numel()), shape, like.stride(), 0, torch.float32)


def keep_as_stored(model: nn.Module) -> nn.Module:
    """Make a frozen model compute in float32, in place, while its half-precision matrices stay stored as they are."""
    wrapped = dict[int, tuple[Tensor, nn.Parameter]]()  # tied weights stay tied
    for module in model.modules():
        for name, each in list(module.named_parameters(recurse=False, remove_duplicate=False)):
            if each.dtype in (torch.bfloat16, torch.float16) and each.dim() > 1 and each.numel():
                if id(each) not in wrapped:
                    weight = wrap_encoded(Stored(each.detach().flatten()), each.shape)
                    wrapped[id(each)] = each, nn.Parameter(weight, requires_grad=False)
                setattr(module, name, wrapped[id(each)][1])
    return model.float()


def decode_weights(model: nn.Module, _only_ids: Collection[int] | None = None) -> None:
    """Replace a model's frozen weights by ordinary parameters, in place, as exporters need them."""
    decoded = dict[int, tuple[Tensor, nn.Parameter]]()
    for module in model.modules():
        for name, each in list(module.named_parameters(recurse=False, remove_duplicate=False)):
            if isinstance(each, FrozenWeight) and (_only_ids is None or id(each) in _only_ids):
                if id(each) not in decoded:
                    decoded[id(each)] = each, nn.Parameter(each.decode(), requires_grad=False)
                setattr(module, name, decoded[id(each)][1])
