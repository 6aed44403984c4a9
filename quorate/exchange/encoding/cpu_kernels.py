"""Compiled passes over float32 updates on the CPU. They give the bits of the PyTorch code, which is their fallback.

They need Numba, which takes about a second and 100 MB to load. So only the programs that encode a large update in every
step load it; after that, all codecs of the process use it.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from quorate.core.messages import Message
from quorate.core.warning_kinds import SpeedLimit, issue_warning
from quorate.exchange.encoding.segments import Segments, read_blocks

LARGE = 1 << 20
"""The number of entries from which an update is worth loading the kernels."""

_APART = 272  # entries: whole cache lines, but no multiple of the usual widths of layers
_loops: Any = None


def is_installed() -> bool:
    """Return whether Numba is installed."""
    return find_spec("numba") is not None


def load() -> None:
    """Make the kernels usable, if Numba is installed and they round like this machine's PyTorch."""
    global _loops
    _loops = import_loops("quorate.exchange.encoding.numba_loops") if _is_add_fused() else None


@cache
def import_loops(name: str) -> ModuleType | None:
    """Return a module of Numba kernels; None if they can't be compiled."""
    if not is_installed():
        return None
    try:
        loops = import_module(name)
    except (ImportError, OSError) as error:
        issue_warning(SpeedLimit(f"codecs run without compiled kernels, as Numba fails: {error}"), stacklevel=2)
        return None
    return loops if loops.IS_COMPILED else None


@cache
def _is_add_fused() -> bool:
    """Return whether `add` with `alpha` rounds once, both in whole vectors and in the entries after them."""
    factor = 1 + 2.0**-12
    values = torch.full((67,), factor, dtype=torch.float32, device="cpu")
    total = torch.full_like(values, -1.0).add_(values, alpha=factor)
    return bool((total == factor * factor - 1).all())


def usable(*tensors: Tensor) -> bool:
    """Return whether the kernels are loaded, and can process these tensors."""
    if _loops is None:
        return False
    return all(each.is_cpu and each.dtype == torch.float32 and each.is_contiguous() for each in tensors)


def allocate_apart(like: Tensor, number: int) -> Tensor:
    """Return uninitialised host memory like a vector (d,), at another place in its page for each number from 0.

    Large tensors all begin at the same place in a page. A kernel that writes to two of them is then half as fast,
    since the processor takes each store for one to the address that it loads next.
    """
    offset = number * _APART
    return torch.empty(offset + len(like), dtype=like.dtype, device="cpu")[offset:]


def _view(tensor: Tensor) -> Any:
    """Return a flat array with the memory of a contiguous tensor; packed codes are read as int8."""
    array = tensor.detach().numpy().reshape(-1)
    if tensor.dtype == torch.uint8:
        return array.view(np.int8)
    return array


@cache
def _find_limits(bits: int) -> Any:
    """Return the largest code, the least step, the largest step, and a block's range over its largest magnitude."""
    most = (1 << bits - 1) - 1
    numbers = torch.finfo(torch.float32)
    largest_step = numbers.max / most * (1 - numbers.eps)
    covered = 0.5 if bits == 2 else 1.0  # see `Int2.ranges`
    return np.array([most * (1 - 4 * numbers.eps), numbers.tiny, largest_step, covered], np.float32)


def _describe_output(message: Message, place: slice, block: int, bits: int) -> tuple[Any, ...]:
    """Return the last arguments of a kernel that writes a slice of a message; the slice begins with a block."""
    head, steps = message
    codes = _view(head)[place.start * bits // 8 : -(-place.stop * bits // 8)]
    scales = _view(steps)[place.start // block : -(-place.stop // block)]
    return codes, scales, block, bits, _find_limits(bits)


def take_sum(residual: Tensor, update: Tensor, segments: Segments, message: Message, block: int, bits: int) -> bool:
    """Write the message of residual + update, and keep the rest as the residual; return whether it is finite."""
    sums = _view(residual)
    return all(
        _loops.take_sum(sums[place], _view(values), *_describe_output(message, place, block, bits))
        for place, values in read_blocks(update, segments, block)
    )


def encode_difference(x: Tensor, base: Tensor, message: Message, start: int, block: int, bits: int) -> bool:
    """Write x - base into a message, from the entry `start` on, which begins a block; return whether it is finite."""
    output = _describe_output(message, slice(start, start + len(x)), block, bits)
    return bool(_loops.encode_difference(_view(x), _view(base), *output))


def take_difference(
    residual: Tensor, base: Tensor, x: Tensor, kept: Tensor, message: Message, start: int, block: int, bits: int
) -> bool:
    """Like `encode_difference` for residual + base - x, whose rest stays in the residual; x is copied to `kept`."""
    output = _describe_output(message, slice(start, start + len(x)), block, bits)
    return bool(_loops.take_difference(_view(residual), _view(base), _view(x), _view(kept), *output))


def encode(x: Tensor, message: Message, block: int, bits: int) -> bool:
    """Write the message of x; return whether it is finite."""
    zeros = _get_zeros(1 << (len(x) - 1).bit_length())[: len(x)]
    return bool(_loops.encode_difference(_view(x), zeros, *_describe_output(message, slice(0, len(x)), block, bits)))


@cache
def _get_zeros(length: int) -> Any:
    """Return read-only zeros, whose pages take no memory as long as nobody writes to them."""
    return np.zeros(length, np.float32)


class WeightedMessages:
    """The messages of a uniform quantiser, whose shapes and dtypes have been validated, and their weights."""

    def __init__(self, messages: Sequence[Message], shares: Sequence[float], block: int, bits: int) -> None:
        self._messages = [(head.contiguous(), steps.contiguous()) for head, steps in messages]  # keeps them alive
        self._heads = np.array([head.data_ptr() for head, _ in self._messages], np.int64)
        self._steps = np.array([steps.data_ptr() for _, steps in self._messages], np.int64)
        self._shares = np.array(shares, np.float32)
        self._block = block
        self._bits = bits

    def sum_into(self, total: Tensor, *, adds: bool = False) -> None:
        """Overwrite `total` (d,) with the weighted sum, or add that to it."""
        _loops.sum_messages(_view(total), self._heads, self._steps, self._shares, self._block, self._bits, adds)

    def merge(self, x: Tensor, base: Tensor, start: int, own: int) -> None:
        """Add the sum's entries from `start` on to `base`, and to x those less the entries of the message `own`."""
        heads = self._heads + start * self._bits // 8
        steps = self._steps + start // self._block * 4
        _loops.merge_messages(_view(x), _view(base), heads, steps, self._shares, own, self._block, self._bits)

    def subtract_and_follow(self, x: Tensor, base: Tensor, kept: Tensor, start: int) -> None:
        """Subtract the first message's entries from `start` on from `base`, and add base - kept to x."""
        head = int(self._heads[0]) + start * self._bits // 8
        steps = int(self._steps[0]) + start // self._block * 4
        _loops.subtract_and_follow(_view(x), _view(base), _view(kept), head, steps, self._block, self._bits)


def move_and_find_above(x: Tensor, update: Tensor, segments: Segments, threshold: float, room: int) -> Tensor | None:
    """Add the update to x and clear it; return the indices of NaN and of the magnitudes above the threshold.

    The result is None if there are more than `room`.
    """
    sums = _view(x)
    found = np.empty(room, np.int64)
    count = 0
    for place, values in read_blocks(update, segments, 1):
        count = _loops.add_and_find_above(sums[place], _view(values), place.start, np.float32(threshold), found, count)
    _view(update).view(np.uint8).fill(0)  # by memset, which need not read the memory first
    if count > room:
        return None
    return torch.from_numpy(found[:count])
