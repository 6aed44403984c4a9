"""Numba kernels for codecs on the CPU; each reads and writes every entry once. `cpu_kernels` calls them.

All arrays are flat and contiguous, and values are float32. Nothing is checked here. The inner loops index slices from
0, and have no branches, so that LLVM vectorises them. Without `fastmath`, each operation rounds as in PyTorch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numba
import numpy as np
import numpy.typing as npt
from numba import types
from numba.extending import intrinsic

Array = npt.NDArray[Any]

IS_COMPILED = not numba.config.DISABLE_JIT
_MAGNITUDE = np.int32(0x7FFFFFFF)  # without their signs, the bits of floats are ordered like their values, then NaN
_INFINITY = np.int32(0x7F800000)
_LOW_PAIRS = 0x03030303  # four codes of 2 bits, one in each byte
_GATHER_PAIRS = 0x01041040  # times such codes: the fourth byte holds all of them
_CODES_OF_BYTES = [(0, 1, -2, -1)[byte >> shift & 3] for byte in range(256) for shift in (0, 2, 4, 6)]
_UNPACKED = np.array(_CODES_OF_BYTES, np.int8).view(np.uint32)
_SCANNED = 64  # entries that are searched one by one if any of them is large


def compile_kernel(**options: Any) -> Callable[[Callable[..., Any]], Any]:
    """Return a decorator that compiles at the first call, and caches the machine code if a folder is writable."""
    settings = {"nogil": True, "error_model": "numpy", **options}

    def decorate(function: Callable[..., Any]) -> Any:
        try:
            return numba.njit(cache=True, **settings)(function)
        except RuntimeError:
            return numba.njit(**settings)(function)

    return decorate


_compile = compile_kernel()
_inline = numba.njit(inline="always", error_model="numpy")


@intrinsic
def _multiply_add(context: Any, a: Any, b: Any, c: Any) -> Any:
    """Return a * b + c, rounded once, as `Tensor.add_(b, alpha=a)` does."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.fma(*arguments)

    return types.float32(types.float32, types.float32, types.float32), generate


@intrinsic
def _to_pointer(context: Any, address: Any) -> Any:
    """Convert an address. Messages are passed by address, since each length of a tuple would be compiled anew."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.inttoptr(arguments[0], context.get_value_type(types.voidptr))

    return types.voidptr(address), generate


@intrinsic
def _read_magnitude(context: Any, value: Any) -> Any:
    """Return the bits of a float without its sign."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        bits = builder.bitcast(arguments[0], context.get_value_type(types.int32))
        return builder.and_(bits, context.get_constant(types.int32, int(_MAGNITUDE)))

    return types.int32(types.float32), generate


@intrinsic
def _to_float(context: Any, bits: Any) -> Any:
    """Return the float that has the given bits."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.bitcast(arguments[0], context.get_value_type(types.float32))

    return types.float32(types.int32), generate


@_inline
def _choose_step(top: Any, limits: Array) -> Any:
    """Return a block's step, given the bits of its largest magnitude, and the result of `_find_limits`."""
    return min(max(_to_float(top) * limits[3] / limits[0], limits[1]), limits[2])


@_inline
def _pack(codes: Array, count: int, bits: int, packed: Array) -> None:
    """Pack the first `count` codes of a block in 2 or 4 bits each; the others are cleared."""
    codes[count:] = 0
    if bits == 4:
        for i in range(len(packed)):
            packed[i] = (codes[2 * i] & 15) | (codes[2 * i + 1] << 4)
    else:
        words = numba.carray(_to_pointer(codes.ctypes.data), len(packed), np.uint32)
        for i in range(len(packed)):
            packed[i] = np.uint32((words[i] & _LOW_PAIRS) * _GATHER_PAIRS) >> 24


@_inline
def _read_codes(address: int, start: int, count: int, bits: int, spare: Array) -> Array:
    """Return `count` codes of a message, from the start of a block on."""
    packed = numba.carray(_to_pointer(address + start * bits // 8), (count * bits + 7) // 8, np.int8)
    if bits == 8:
        return packed  # type: ignore[no-any-return]
    if bits == 4:
        for i in range(len(packed)):
            spare[2 * i] = np.int8(packed[i] << 4) >> 4
            spare[2 * i + 1] = packed[i] >> 4
    else:
        words = numba.carray(_to_pointer(spare.ctypes.data), len(packed), np.uint32)
        for i in range(len(packed)):
            words[i] = _UNPACKED[np.uint8(packed[i])]
    return spare[:count]


@_inline
def _read_step(address: int, block: int) -> Any:
    return numba.carray(_to_pointer(address + 4 * block), 1, np.float32)[0]


@_compile
def take_sum(residual: Array, update: Array, head: Array, steps: Array, block: int, bits: int, limits: Array) -> bool:
    """Quantise residual + update to 4 or 8 bits, and leave the rest in the residual; return whether all was finite."""
    codes = np.empty(block, np.int8)
    is_finite = True
    for number in range(len(steps)):
        place = slice(number * block, (number + 1) * block)
        values = residual[place]
        added = update[place]
        top = np.int32(0)
        for i in range(len(values)):
            values[i] += added[i]
            top = max(top, _read_magnitude(values[i]))
        if top >= _INFINITY:
            is_finite = False
        step = _choose_step(top, limits)
        steps[number] = step
        inverse = np.float32(1) / step
        out = head[place] if bits == 8 else codes
        for i in range(len(values)):
            level = np.rint(values[i] * inverse)
            out[i] = np.int32(level)
            values[i] -= level * step
        if bits < 8:
            _pack(codes, len(values), bits, head[place.start * bits // 8 : place.stop * bits // 8])
    return is_finite


@_compile
def encode_difference(x: Array, base: Array, head: Array, steps: Array, block: int, bits: int, limits: Array) -> bool:
    """Quantise x - base to packed codes of 2, 4 or 8 bits; return whether all was finite."""
    difference = np.empty(block, np.float32)
    codes = np.empty(block, np.int8)
    most = limits[0]
    is_finite = True
    for number in range(len(steps)):
        start = number * block
        values = x[start : start + block]
        subtracted = base[start : start + block]
        top = np.int32(0)
        for i in range(len(values)):
            difference[i] = values[i] - subtracted[i]
            top = max(top, _read_magnitude(difference[i]))
        if top >= _INFINITY:
            is_finite = False
        step = _choose_step(top, limits)
        steps[number] = step
        inverse = np.float32(1) / step
        out = head[start : start + block] if bits == 8 else codes
        for i in range(len(values)):
            out[i] = np.int32(np.rint(min(max(difference[i] * inverse, -most), most)))
        if bits < 8:
            _pack(codes, len(values), bits, head[start * bits // 8 : (start + block) * bits // 8])
    return is_finite


@_compile
def take_difference(
    residual: Array, base: Array, x: Array, kept: Array, head: Array, steps: Array, block: int, bits: int, limits: Array
) -> bool:
    """Do what `take_sum` does with the update base - x, also for 2 bits, and copy x to `kept`."""
    codes = np.empty(block, np.int8)
    most = limits[0]
    is_finite = True
    for number in range(len(steps)):
        place = slice(number * block, (number + 1) * block)
        values = residual[place]
        common = base[place]
        own = x[place]
        copy = kept[place]
        top = np.int32(0)
        for i in range(len(values)):
            copy[i] = own[i]
        for i in range(len(values)):
            values[i] += common[i] - own[i]
            top = max(top, _read_magnitude(values[i]))
        if top >= _INFINITY:
            is_finite = False
        step = _choose_step(top, limits)
        steps[number] = step
        inverse = np.float32(1) / step
        out = head[place] if bits == 8 else codes
        for i in range(len(values)):
            level = np.rint(min(max(values[i] * inverse, -most), most))
            out[i] = np.int32(level)
            values[i] -= level * step
        if bits < 8:
            _pack(codes, len(values), bits, head[place.start * bits // 8 : place.stop * bits // 8])
    return is_finite


@_inline
def _add_codes(total: Array, codes: Array, step: Any, share: Any, is_first: bool) -> None:
    """Add `share` times a decoded block to `total`, which counts as zero for the first message."""
    if is_first:
        for i in range(len(total)):
            total[i] = _multiply_add(share, np.float32(codes[i]) * step, np.float32(0))
    else:
        for i in range(len(total)):
            total[i] = _multiply_add(share, np.float32(codes[i]) * step, total[i])


@_compile
def sum_messages(total: Array, heads: Array, steps: Array, shares: Array, block: int, bits: int, adds: bool) -> None:
    """Write or add the weighted sum of the messages, whose codes and steps are at the given addresses, to `total`."""
    spare = np.empty(block, np.int8)
    for number in range((len(total) + block - 1) // block):
        start = number * block
        values = total[start : start + block]
        for rank in range(len(heads)):
            codes = _read_codes(heads[rank], start, len(values), bits, spare)
            _add_codes(values, codes, _read_step(steps[rank], number), shares[rank], rank == 0 and not adds)


@_compile
def merge_messages(
    x: Array, base: Array, heads: Array, steps: Array, shares: Array, own: int, block: int, bits: int
) -> None:
    """Add the weighted sum of the messages to `base`, and that sum less message `own` to x."""
    spare = np.empty((2, block), np.int8)
    sums = np.empty(block, np.float32)
    for number in range((len(x) + block - 1) // block):
        start = number * block
        values = x[start : start + block]
        common = base[start : start + block]
        total = sums[: len(values)]
        own_codes = _read_codes(heads[own], start, len(values), bits, spare[0])
        for rank in range(len(heads)):
            codes = own_codes if rank == own else _read_codes(heads[rank], start, len(values), bits, spare[1])
            _add_codes(total, codes, _read_step(steps[rank], number), shares[rank], rank == 0)
        step = _read_step(steps[own], number)
        for i in range(len(values)):
            common[i] += total[i]
        for i in range(len(values)):
            values[i] += total[i] - np.float32(own_codes[i]) * step


@_compile
def subtract_and_follow(x: Array, base: Array, kept: Array, head: int, steps: int, block: int, bits: int) -> None:
    """Subtract a message, whose codes and steps are at the given addresses, from `base`; add base - kept to x."""
    spare = np.empty(block, np.int8)
    for number in range((len(x) + block - 1) // block):
        start = number * block
        values = x[start : start + block]
        common = base[start : start + block]
        sent = kept[start : start + block]
        codes = _read_codes(head, start, len(values), bits, spare)
        step = _read_step(steps, number)
        for i in range(len(values)):
            common[i] -= np.float32(codes[i]) * step
        for i in range(len(values)):
            values[i] += common[i] - sent[i]


@_compile
def add_and_find_above(x: Array, update: Array, offset: int, threshold: Any, found: Array, count: int) -> int:
    """Add the update to x; return `count` plus the number of sums that are NaN or exceed the threshold in magnitude.

    Their indices plus `offset` are appended to `found[:count]`, as far as it has room.
    """
    limit = _read_magnitude(threshold)
    for start in range(0, len(x), _SCANNED):
        values = x[start : start + _SCANNED]
        added = update[start : start + _SCANNED]
        top = np.int32(0)
        for i in range(len(values)):
            values[i] += added[i]
            top = max(top, _read_magnitude(values[i]))
        if top > limit:
            count = _append_above(values, offset + start, limit, found, count)
    return count


@_inline
def _append_above(values: Array, start: int, limit: Any, found: Array, count: int) -> int:
    for i in range(len(values)):
        if _read_magnitude(values[i]) > limit:
            if count < len(found):
                found[count] = start + i
            count += 1
    return count
