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
_NEXT = np.uint64(1)
# The bits of a word that hold eight codes of 2 bits, two in each pair of bytes, or one in each byte.
_PAIRS, _SINGLES = np.uint64(0x000F000F000F000F), np.uint64(0x0303030303030303)
_TILE = 96  # rows of a product that stay in the cache


@_summing
def _dot(first: Array, second: Array) -> float:
    total = first.dtype.type(0)
    for i in range(len(first)):
        total += first[i] * second[i]
    return total  # type: ignore[no-any-return]


@_exact
def split(
    gradient: Array, weight: float, sides: tuple[Array, ...], prediction: Array, parts: tuple[Array, ...]
) -> None:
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
    subtract(z.reshape(-1), 1.0, np.dot(core, v).reshape(-1))
    left = np.ascontiguousarray(np.concatenate((y, u)).T)
    right = np.concatenate((v, z))
    subtract(y.reshape(-1), 1.0, np.dot(core.T, u).reshape(-1))
    product = square = 0.0
    for start in range(0, rows, _TILE):
        main = np.dot(left[start : start + _TILE], right)
        for i in range(len(main)):
            row, predicted = x[start + i], prediction[start + i]
            subtract(row, 1.0, main[i])
            product += _dot(row, predicted)
            square += _dot(predicted, predicted)
    out_factor[0] = product / square if square else 0.0


@_exact
def subtract(values: Array, factor: float, other: Array) -> None:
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
def _interleave(source: Array, out: Array) -> None:
    """Write the sums and differences of both halves in turn. Five such stages multiply by Hadamard's matrix of 32."""
    half = np.uint64(len(source) // 2)  # unsigned indices need no check of their sign
    for j in range(half):
        out[j + j] = source[j] + source[j + half]
        out[j + j + _NEXT] = source[j] - source[j + half]


@_inline
def _separate(source: Array, out: Array) -> None:
    """Undo `_interleave`, but for a factor of 2."""
    half = np.uint64(len(source) // 2)
    for j in range(half):
        out[j] = source[j + j] + source[j + j + _NEXT]
        out[j + half] = source[j + j] - source[j + j + _NEXT]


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
def _pack(codes: Array, words: Array, bits: int, packed: Array) -> None:
    """Pack codes as `bit_packing` does; `words` has their memory."""
    if bits == 2:
        for i in range(len(words)):
            pairs = (words[i] | words[i] >> np.uint64(6)) & _PAIRS
            fours = pairs | pairs >> np.uint64(12)
            packed[2 * i] = fours
            packed[2 * i + 1] = fours >> np.uint64(32)
    elif bits == 8:
        for i in range(len(codes)):
            packed[i] = codes[i]
    else:
        for i in range(len(words)):
            word = np.int64(0)
            for j in range(8):
                word |= np.int64(codes[8 * i + j]) << bits * j
            for j in range(bits):
                packed[bits * i + j] = word >> 8 * j & 0xFF


@_inline
def _unpack(packed: Array, bits: int, codes: Array, words: Array) -> None:
    if bits == 2:
        for i in range(len(words)):
            fours = np.uint64(packed[2 * i]) | np.uint64(packed[2 * i + 1]) << np.uint64(32)
            pairs = (fours | fours << np.uint64(12)) & _PAIRS
            words[i] = (pairs | pairs << np.uint64(6)) & _SINGLES
    elif bits == 8:
        for i in range(len(codes)):
            codes[i] = packed[i]
    else:
        for i in range(len(words)):
            word = np.int64(0)
            for j in range(bits):
                word |= np.int64(packed[bits * i + j]) << 8 * j
            for j in range(8):
                codes[8 * i + j] = word >> bits * j & (1 << bits) - 1


@_exact
def rotate(blocks: Array, signs: Array) -> None:
    """Rotate blocks in place; `signs` has one for each entry of a block."""
    first, second = np.empty_like(signs), np.empty_like(signs)
    for i in range(len(blocks)):
        block = blocks[i]
        for j in range(len(block)):
            first[j] = block[j] * signs[j]
        for _ in range(2):
            _interleave(first, second)
            _interleave(second, first)
        _interleave(first, block)


@_exact
def _is_usual(blocks: Array, residual: Array, largest: float) -> bool:
    values = residuals = 0.0
    for i in range(len(blocks)):
        values += _dot(blocks[i], blocks[i])
        residuals += _dot(residual[i], residual[i])
    return residuals < largest**2 * values


@_exact
def encode_normal(
    blocks: Array, residual: Array, settings: tuple[float, ...], bits: int, is_unbiased: bool, records: Array
) -> None:
    """See `Normal.encode`."""
    largest, spacing, feedback = settings
    size = blocks.shape[1]
    codes = np.empty(size, np.uint8)
    words = codes.view(np.uint64)
    top = np.float32((1 << bits) - 1)
    middle = top / np.float32(2)
    share = _ONE if _is_usual(blocks, residual, largest) else _ZERO
    sent, kept = share * np.float32(feedback), share * np.float32(1 - feedback)
    levels = np.empty(size, np.float32)
    for i in range(len(blocks)):
        block, rest = blocks[i], residual[i]
        for j in range(size):
            block[j] += sent * rest[j]
        square = _dot(block, block)
        factor = np.float32(np.sqrt(size / square) / spacing) if square else _ZERO
        for j in range(size):
            level = min(max(np.rint(block[j] * factor + middle), _ZERO), top)
            codes[j] = np.int32(level)
            levels[j] = level - middle
        product = _dot(levels, block)
        best = square / product if is_unbiased else product / _dot(levels, levels)
        if not square < np.inf:
            best = square
        scale = _write_scale(records[i], best if square else _ZERO)
        for j in range(size):
            rest[j] = block[j] - levels[j] * scale + kept * rest[j]
        _pack(codes, words, bits, records[i][2:])


@_exact
def encode_uniform(blocks: Array, residual: Array, largest: float, bits: int, records: Array) -> None:
    """See `Uniform.encode`."""
    size = blocks.shape[1]
    codes = np.empty(size, np.uint8)
    words = codes.view(np.uint64)
    most = np.float32((1 << bits - 1) - 1)
    flat, rest = blocks.reshape(-1), residual.reshape(-1)
    for j in range(len(flat)):
        rest[j] = rest[j] if flat[j] else _ZERO
    share = _ONE if _is_usual(blocks, residual, largest) else _ZERO
    for j in range(len(flat)):
        flat[j] += share * rest[j]
    magnitudes = blocks.view(np.int32)  # without their signs, these are ordered like the values, and then NaN
    for i in range(len(blocks)):
        block, left, own = blocks[i], residual[i], magnitudes[i]
        highest = np.int32(0)
        for j in range(size):
            highest = max(highest, np.int32(own[j] & np.int32(0x7FFFFFFF)))
        scale = _write_scale(records[i], np.int32(highest).view(np.float32) / most)
        factor = _ONE / scale if _ONE / scale < np.inf else _ZERO
        for j in range(size):
            level = min(max(np.rint(block[j] * factor), -most), most)
            codes[j] = np.int32(level + most)
            left[j] = block[j] - level * scale
        _pack(codes, words, bits, records[i][2:])


@_exact
def average(records: Array, bits: int, middle: float, out: Array) -> None:
    """Write the mean of the blocks for some records (terms, blocks, bytes)."""
    codes = np.empty(out.shape[1], np.uint8)
    words = codes.view(np.uint64)
    for i in range(len(out)):
        block = out[i]
        block[:] = 0
        for term in range(len(records)):
            record = records[term, i]
            scale = _read_scale(record) / np.float32(len(records))
            if scale:
                _unpack(record[2:], bits, codes, words)
                for j in range(len(block)):
                    block[j] += (np.float32(codes[j]) - np.float32(middle)) * scale


@_exact
def decode_and_rotate_back(records: Array, bits: int, middle: float, signs: Array, out: Array) -> None:
    """See `Normal.decode`."""
    first, second = np.empty_like(signs), np.empty_like(signs)
    codes = np.empty(out.shape[1], np.uint8)
    words = codes.view(np.uint64)
    for i in range(len(out)):
        block = out[i]
        scale = _read_scale(records[i]) / np.float32(32)
        _unpack(records[i][2:], bits, codes, words)
        for j in range(len(block)):
            first[j] = np.float32(codes[j]) - np.float32(middle)
        for _ in range(2):
            _separate(first, second)
            _separate(second, first)
        _separate(first, second)
        for j in range(len(block)):
            block[j] = second[j] * signs[j] * scale
