"""Additive shares of the product of the client's numbers and the owner's matrix, by oblivious transfer.

The client's numbers are split into digits of four bits. For a digit d, the owner has 16 seeds, of which the client
learns all but seed d: four transfers give it the siblings of the path to leaf d in a tree of seeds. Each seed i is
expanded to a vector r_i as long as a row w of the matrix. The owner sends c = w - sum(r_i), which the missing r_d
hides. Its share of d w is sum(i r_i). The client's share is d c + sum((d - i) r_i), in which r_d does not occur.

This sends one number for four bits, where Gilboa's multiplication sends one for each bit. A digit at bit p is needed
only modulo 2^(ring_bits - p), so its numbers are shorter.

Sources: Gilboa, "Two party RSA key generation", CRYPTO 1999, section 4.1; Roy, "SoftSpokenOT", CRYPTO 2022, sections
3.1 and 6 (the sums and the tree, there over a field); Mohassel and Zhang, "SecureML", IEEE S&P 2017 (shorter numbers).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from quorate.privacy.two_party.channel import Array, Channel, Steps
from quorate.privacy.two_party.circuits import split_bits
from quorate.privacy.two_party.hashing import BlockHash
from quorate.privacy.two_party.transfer_extension import Receiver, Sender

DIGIT_BITS = 4

_CACHED_BLOCKS = 1 << 15  # that are expanded at once, so that they stay in the processor's cache
_TILE_PRODUCTS = 1 << 19  # of one message, which then has about 20 MB
_TREE_PRODUCTS = 32  # whose bytes equal those of the trees of one number
_BLOCK = np.dtype("V16")


@dataclass(frozen=True)
class Product:
    """The public sizes of a matrix product.

    Args:
        depth: The number of rows of the matrix.
        width: The number of columns of the matrix.
        input_bits: The number of bits of the client's unsigned numbers.
        ring_bits: The number of bits of the shares, at most 64. Their higher bits have no meaning.
    """

    depth: int
    width: int
    input_bits: int
    ring_bits: int

    def digits(self) -> list[tuple[int, int, int]]:
        """Return the lowest bit of each digit, its number of bits, and the bytes of each number that is sent for it."""
        return [
            (place, min(DIGIT_BITS, self.input_bits - place), -(-(self.ring_bits - place) // 8))
            for place in range(0, self.input_bits, DIGIT_BITS)
        ]

    def tiles(self, rows: int) -> Iterator[tuple[slice, slice]]:
        """Yield the parts of the client's numbers (rows, depth) that are multiplied in one round trip each."""
        numbers = max(1, _TILE_PRODUCTS // (self.width + _TREE_PRODUCTS))
        height = max(1, numbers // self.depth)
        for row in range(0, rows, height):
            for column in range(0, self.depth, numbers):
                yield slice(row, row + height), slice(column, column + numbers)

    def bytes_per_row(self) -> int:
        """Return the bytes that both parties send for one row of the client's numbers."""
        return self.depth * sum(16 * bits + 32 * (bits - 1) + self.width * size for _, bits, size in self.digits())


def multiply_as_owner(sender: Sender, product: Product, matrix: Array, signs: Array) -> Steps[Array]:
    """Return the owner's share (rows, width), uint64.

    Args:
        matrix: The weights (depth, width), uint64.
        signs: Factors (rows, depth), uint64, for the highest digit of each of the client's numbers: 1 or -1.
    """
    share = np.zeros((len(signs), product.width), np.uint64)
    for rows, columns in product.tiles(len(signs)):
        yield
        tile = signs[rows, columns]
        labels = sender.transfer((product.input_bits, tile.size))
        for place, bits, size in product.digits():
            sender.hasher.renew_key()
            seeds = _build_trees(sender, labels[place : place + bits])
            total, weighted = _sum_streams(sender.hasher, seeds, (*tile.shape, product.width), size)
            is_highest = place + bits == product.input_bits
            vectors = matrix[columns] * tile[..., None] if is_highest else matrix[columns]
            _write_numbers(sender.channel, vectors.astype(total.dtype, copy=False) - total, size)
            share[rows] += weighted.sum(1, dtype=weighted.dtype).astype(np.uint64) << place
    return share


def multiply_as_client(receiver: Receiver, product: Product, numbers: Array) -> Steps[Array]:
    """Return the client's share (rows, width), uint64, for its numbers (rows, depth), uint64."""
    share = np.zeros((len(numbers), product.width), np.uint64)
    for rows, columns in product.tiles(len(numbers)):
        tile = numbers[rows, columns]
        path = split_bits(tile.reshape(-1), product.input_bits)
        labels = receiver.transfer(1 - path)
        yield
        for place, bits, size in product.digits():
            receiver.hasher.renew_key()
            seeds = _rebuild_trees(receiver, labels[place : place + bits], path[place : place + bits])
            total, weighted = _sum_streams(receiver.hasher, seeds, (*tile.shape, product.width), size)
            total += _read_numbers(receiver.channel, total.shape, size)
            total *= ((tile >> place) & ((1 << bits) - 1)).astype(total.dtype)[..., None]
            total -= weighted
            share[rows] += total.sum(1, dtype=total.dtype).astype(np.uint64) << place
    return share


def _build_trees(sender: Sender, labels: Array) -> Array:
    """Build n seed trees and return their leaves (2^bits, n, 2).

    The client is sent the XOR of one side of each level.
    """
    pads = np.stack(sender.hasher.hash(labels, labels ^ sender.delta), axis=1)
    nodes: Array = pads[0]
    for pad in pads[1:]:
        children = _expand_level(sender.hasher, nodes)
        sender.channel.write(np.bitwise_xor.reduce(children, axis=1) ^ pad)
        nodes = children.reshape(-1, *nodes.shape[1:])
    return nodes


def _rebuild_trees(receiver: Receiver, labels: Array, path: Array) -> Array:
    """Reconstruct the owner's leaves (2^bits, n, 2) as the client.

    The leaf at the end of each path (bits, n) is invalid.
    """
    (pads,) = receiver.hasher.hash(labels)
    nodes = np.stack((pads[0], pads[0]))
    trees, missing = np.arange(path.shape[1]), path[0].astype(np.intp)
    for level in range(1, len(path)):
        children = _expand_level(receiver.hasher, nodes)
        differences = receiver.channel.read((2, len(trees), 2)) ^ np.bitwise_xor.reduce(children, axis=1)
        side = 1 - path[level]
        children[side, missing, trees] ^= differences[side, trees] ^ pads[level]
        nodes = children.reshape(-1, *nodes.shape[1:])
        missing += path[level].astype(np.intp) << level
    return nodes


def _expand_level(hasher: BlockHash, nodes: Array) -> Array:
    """Return the left and the right children (2, count, n, 2) of nodes (count, n, 2)."""
    return hasher.expand(hasher.permute(nodes).reshape(-1, 2), 0, 2).reshape(2, *nodes.shape)


def _sum_streams(hasher: BlockHash, seeds: Array, shape: tuple[int, ...], size: int) -> tuple[Array, Array]:
    """Return sum(r_i) and sum(i r_i), of a shape (..., width), for the streams r_i of the seeds (leaves, n, 2).

    Args:
        size: The least number of bytes of each number.
    """
    dtype = _number_type(size)
    count, length = seeds.shape[1], -(-shape[-1] * dtype.itemsize // 16)
    permuted, sums = hasher.permute(seeds), np.empty((2, count, length), _BLOCK)
    step = max(1, _CACHED_BLOCKS // count)
    for first in range(0, count, _CACHED_BLOCKS):
        trees = slice(first, first + _CACHED_BLOCKS)
        for start in range(0, length, step):
            stop = min(start + step, length)
            total = hasher.expand(permuted[-1, trees], start, stop).view(dtype)
            weighted = np.zeros_like(total)
            for leaves in permuted[-2::-1, trees]:  # r_i is in the running total during i of these steps
                weighted += total
                total += hasher.expand(leaves, start, stop).view(dtype)
            sums[0, trees, start:stop] = total.view(_BLOCK)[..., 0].T
            sums[1, trees, start:stop] = weighted.view(_BLOCK)[..., 0].T
    numbers = sums.view(dtype)[..., : shape[-1]].reshape(2, *shape)
    return numbers[0], numbers[1]


def _number_type(size: int) -> np.dtype[np.unsignedinteger]:
    """Return uint32 or uint64, whichever is the smaller type that holds `size` bytes."""
    return np.dtype(np.uint32 if size <= 4 else np.uint64)


def _split_size(size: int) -> Iterator[tuple[int, str]]:
    """Yield the lowest bit and the type of each part of a number of `size` bytes; 7 bytes are sent as 4, 2 and 1."""
    place = 0
    for part in (8, 4, 2, 1):
        if size & part:
            yield place, f"u{part}"
            place += 8 * part


def _write_numbers(channel: Channel, numbers: Array, size: int) -> None:
    """Write the lowest `size` bytes of each number to the channel."""
    for place, dtype in _split_size(size):
        channel.write((numbers >> place if place else numbers).astype(dtype))


def _read_numbers(channel: Channel, shape: tuple[int, ...], size: int) -> Array:
    """Read an array of numbers that were sent with `size` bytes each."""
    (_, lowest), *others = _split_size(size)
    numbers = channel.read(shape, lowest).astype(_number_type(size), copy=False)
    for place, dtype in others:
        numbers |= np.left_shift(channel.read(shape, dtype), place, dtype=numbers.dtype)
    return numbers
