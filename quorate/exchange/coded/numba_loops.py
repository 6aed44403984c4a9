"""The passes of `rounding` and `matrices` as Numba kernels; those modules explain them, and nothing is checked here.

The inner loops index contiguous arrays from 0, so that LLVM vectorises them. Only `_dot` and the products of
matrices, which SciPy's BLAS computes, may reorder or fuse their operations. All others round as PyTorch does.
"""

from __future__ import annotations

import numpy as np

from quorate.exchange.encoding.numba_loops import IS_COMPILED as IS_COMPILED
from quorate.exchange.encoding.numba_loops import Array, _inline, compile_kernel

_summing = compile_kernel(fastmath={"reassoc", "contract"})
_exact = compile_kernel()
_ONE = np.float32(1)
_ZERO = np.float32(0)
_TILE = 96  # rows of a product that stay in the cache
_RUN = 32  # blocks that are packed at once, since a loop over a single one is too short to be vectorised


@_summing
def _dot(first: Array, second: Array) -> float:
    total = first.dtype.type(0)
    for i in range(len(first)):
        total += first[i] * second[i]
    return total  # type: ignore[no-any-return]


@_exact
def split(
    gradient: Array,
    sides: tuple[Array, ...],
    prediction: Array,
    parts: tuple[Array, ...],
    weight: float,
    largest_factor: float,
) -> float:
    """See `Matrix.split`; `sides` has the transposed axes of rows and columns, and then their scales."""
    u, v, row_scales, column_scales = sides
    bulk, strips, flat_core, out_factor = parts
    rank, rows = u.shape
    x = bulk.reshape(gradient.shape)
    inverse = _ONE / column_scales
    for i in range(rows):
        source, row, factor = gradient[i], x[i], np.float32(weight) / row_scales[i]
        for j in range(len(row)):
            row[j] = source[j] * factor * inverse[j]
    y = np.dot(v, x.T, strips[: rank * rows].reshape(u.shape))
    z = np.dot(u, x, strips[rank * rows :].reshape(v.shape))
    core = np.dot(z, v.T, flat_core.reshape(rank, rank))
    _subtract(z.reshape(-1), 1.0, np.dot(core, v).reshape(-1))
    left = np.ascontiguousarray(np.concatenate((y, u)).T)
    right = np.concatenate((v, z))
    _subtract(y.reshape(-1), 1.0, np.dot(core.T, u).reshape(-1))
    product = square = 0.0
    for start in range(0, rows, _TILE):
        main = np.dot(left[start : start + _TILE], right)
        for i in range(len(main)):
            row, predicted = x[start + i], prediction[start + i]
            _subtract(row, 1.0, main[i])
            product += _dot(row, predicted)
            square += _dot(predicted, predicted)
    out_factor[0] = min(max(product / square, -largest_factor), largest_factor) if square else 0.0
    square = 0.0
    for i in range(rows):
        _subtract(x[i], out_factor[0], prediction[i])
        square += _dot(x[i], x[i])
    return float(np.sqrt(square))


@_exact
def _subtract(values: Array, factor: float, other: Array) -> None:
    """Subtract a multiple of one vector from another."""
    for i in range(len(values)):
        values[i] -= np.float32(factor) * other[i]


@_exact
def join(parts: tuple[Array, ...], sides: tuple[Array, ...], prediction: Array, newest: float, exact: Array) -> None:
    """Replace the bulk by the gradient; see `Matrix.join`. Unless it is empty, `exact` gets the scaled one."""
    bulk, strips, core, factors = parts
    factor = factors[0]
    u, v, row_scales, column_scales = sides
    rank, rows = u.shape
    x = bulk.reshape(prediction.shape)
    y = strips[: rank * rows].astype(np.float64).reshape(u.shape)
    y += np.dot(core.astype(np.float64).reshape(rank, rank).T, u)
    left = np.ascontiguousarray(np.concatenate((y, u)).T)
    right = np.concatenate((v, strips[rank * rows :].astype(np.float64).reshape(v.shape)))
    weight = np.float32(newest)
    tile = np.empty((min(rows, _TILE), prediction.shape[1]))
    for start in range(0, rows, _TILE):
        stop = min(rows, start + _TILE)
        totals = np.dot(left[start:stop], right, exact[start:stop] if len(exact) else tile[: stop - start])
        for i in range(start, stop):
            row, predicted, total, scale = x[i], prediction[i], totals[i - start], row_scales[i]
            for j in range(len(row)):
                row[j] += predicted[j] * factor
                predicted[j] += (row[j] - predicted[j]) * weight
            for j in range(len(row)):
                total[j] += row[j]
                row[j] = np.float32(total[j]) * scale * column_scales[j]


@_exact
def measure(x: Array, u: Array, v: Array, row_weights: Array, column_weights: Array) -> tuple[Array, ...]:
    """Return U^T X X^T, V^T X^T X, and the weighted squares of rows and columns, all divided by the square of X."""
    squares = np.empty(x.shape[1])
    row_squares = np.empty(len(x))
    column_squares = np.zeros(x.shape[1])
    total = 0.0
    for i in range(len(x)):
        row, weight = x[i], row_weights[i]
        for j in range(len(row)):
            squares[j] = row[j] * row[j]
            column_squares[j] += weight * squares[j]
        row_squares[i] = _dot(squares, column_weights)
        total += _dot(row, row)
    factor = 1 / total if total else 0.0
    left = np.dot(np.dot(u, x), x.T)
    right = np.dot(np.dot(v, x.T), x)
    return left * factor, right * factor, row_squares * factor, column_squares * factor


@_exact
def orthonormalize(rows: Array) -> tuple[Array, Array]:
    """Return the factor Q of rows by Gram and Schmidt, and the diagonal of R. A second pass removes the rounding."""
    axes = rows.copy()
    lengths = np.empty(len(rows))
    for k in range(len(rows)):
        axis = axes[k]
        for earlier in range(2 * k):
            other = axes[earlier % k]
            product = _dot(other, axis)
            for j in range(len(axis)):
                axis[j] -= product * other[j]
        lengths[k] = np.sqrt(_dot(axis, axis))
        axis /= lengths[k]
    return axes, lengths


@_inline
def _write_scale(record: Array, scale: float) -> float:
    """Write a number as a bfloat16, and return that."""
    bits = np.float32(scale).view(np.uint32)
    high = (bits + 0x7FFF + (bits >> 16 & 1)) >> 16 if scale == scale else 0x7FC0
    record[0] = high & 0xFF
    record[1] = high >> 8 & 0xFF
    return _read_scale(record)  # type: ignore[no-any-return]


@_inline
def _read_scale(record: Array) -> float:
    return np.uint32(np.uint32(record[0]) << 16 | np.uint32(record[1]) << 24).view(np.float32)  # type: ignore[return-value]


@_inline
def _pack(codes: Array, bits: int, packed: Array) -> None:
    """Pack codes as `bit_packing` does."""
    if bits == 4:
        pairs = codes.view(np.uint16)
        for i in range(len(pairs)):
            packed[i] = pairs[i] | pairs[i] >> 4
    elif bits == 8:
        for i in range(len(codes)):
            packed[i] = codes[i]
    else:
        for i in range(len(codes) // 8):
            word = np.int64(0)
            for j in range(8):
                word |= np.int64(codes[8 * i + j]) << bits * j
            for j in range(bits):
                packed[bits * i + j] = word >> 8 * j & 0xFF


@_inline
def _unpack(packed: Array, bits: int, codes: Array) -> None:
    if bits == 4:
        pairs = codes.view(np.uint16)
        for i in range(len(pairs)):
            pairs[i] = (packed[i] | packed[i] << 4) & 0x0F0F
    elif bits == 8:
        for i in range(len(codes)):
            codes[i] = packed[i]
    else:
        for i in range(len(codes) // 8):
            word = np.int64(0)
            for j in range(bits):
                word |= np.int64(packed[bits * i + j]) << 8 * j
            for j in range(8):
                codes[8 * i + j] = word >> bits * j & (1 << bits) - 1


@_exact
def _is_usual(blocks: Array, residual: Array, largest: float) -> bool:
    values = residuals = 0.0
    for start in range(0, len(blocks), _RUN):
        own, rest = blocks[start : start + _RUN].reshape(-1), residual[start : start + _RUN].reshape(-1)
        values += _dot(own, own)
        residuals += _dot(rest, rest)
    return residuals < largest**2 * values


@_exact
def encode(
    blocks: Array,
    least_scales: Array,
    residual: Array,
    settings: tuple[float, ...],
    bits: int,
    keeps_zeros: bool,
    records: Array,
) -> None:
    """See `Uniform.encode`."""
    largest, feedback, dead_zone = settings
    size = blocks.shape[1]
    width = size * bits // 8
    most = np.float32((1 << bits - 1) - 1)
    zone = np.float32(dead_zone)
    if keeps_zeros:
        flat, rest = blocks.reshape(-1), residual.reshape(-1)
        for j in range(len(flat)):
            rest[j] = rest[j] if flat[j] else _ZERO
    share = _ONE if _is_usual(blocks, residual, largest) else _ZERO
    sent, kept = share * np.float32(feedback), share * np.float32(1 - feedback)
    codes = np.empty((_RUN, size), np.uint8)
    packed = np.empty((_RUN, width), np.uint8)
    magnitudes = blocks.view(np.int32)  # without their signs, these are ordered like the values, and then NaN
    for start in range(0, len(blocks), _RUN):
        count = min(_RUN, len(blocks) - start)
        flat, rest = blocks[start : start + count].reshape(-1), residual[start : start + count].reshape(-1)
        for j in range(len(flat)):
            flat[j] += sent * rest[j]
            rest[j] = flat[j] + kept * rest[j]
        for k in range(count):
            i = start + k
            highest = np.int32(0)
            for j in range(size):
                highest = max(highest, np.int32(magnitudes[i, j] & np.int32(0x7FFFFFFF)))
            scale = _write_scale(records[i], np.maximum(np.int32(highest).view(np.float32) / most, least_scales[i]))
            factor = _ONE / scale if _ONE / scale < np.inf else _ZERO
            for j in range(size):
                value = blocks[i, j] * factor
                level = min(max(np.rint(value), -most), most) if abs(value) > zone else _ZERO
                codes[k, j] = np.int32(level + most)
                residual[i, j] -= level * scale
        _pack(codes[:count].reshape(-1), bits, packed.reshape(-1))
        for k in range(count):
            for j in range(width):
                records[start + k, 2 + j] = packed[k, j]


@_inline
def _read_codes(records: Array, bits: int, packed: Array, codes: Array) -> None:
    """Unpack the codes of at most `_RUN` records."""
    for k in range(len(records)):
        for j in range(packed.shape[1]):
            packed[k, j] = records[k, 2 + j]
    _unpack(packed.reshape(-1), bits, codes[: len(records)].reshape(-1))


@_exact
def decode(records: Array, bits: int, out: Array) -> None:
    """See `Uniform.decode`."""
    most = np.float32((1 << bits - 1) - 1)
    codes = np.empty((_RUN, out.shape[1]), np.uint8)
    packed = np.empty((_RUN, records.shape[1] - 2), np.uint8)
    for start in range(0, len(out), _RUN):
        run = records[start : start + _RUN]
        _read_codes(run, bits, packed, codes)
        for k in range(len(run)):
            scale = _read_scale(run[k])
            for j in range(out.shape[1]):
                out[start + k, j] = (np.float32(codes[k, j]) - most) * scale


@_exact
def average(records: Array, bits: int, out: Array, least_scales: Array) -> None:
    """See `Uniform.average`."""
    most = np.float32((1 << bits - 1) - 1)
    terms = np.float32(len(records))
    codes = np.empty((_RUN, out.shape[1]), np.uint8)
    packed = np.empty((_RUN, records.shape[2] - 2), np.uint8)
    squares = np.zeros(len(out))
    for start in range(0, len(out), _RUN):
        out[start : start + _RUN] = 0
        for term in range(len(records)):
            run = records[term, start : start + _RUN]
            _read_codes(run, bits, packed, codes)
            for k in range(len(run)):
                scale = _read_scale(run[k]) / terms
                squares[start + k] += np.float64(scale) ** 2
                for j in range(out.shape[1]):
                    out[start + k, j] += (np.float32(codes[k, j]) - most) * scale
    for i in range(len(out)):
        least_scales[i] = np.sqrt(squares[i])
