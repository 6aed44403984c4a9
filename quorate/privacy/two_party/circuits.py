"""Boolean circuits on arrays of signed integers: sum, ReLU, maximum, argmax and range check.

A word is an array of wires (bits, ..., 2): numbers in two's complement, with the lowest bit first. Dropping its first
bits divides the numbers by a power of two, and rounds down.

Source: Kolesnikov, Sadeghi and Schneider, "Improved garbled circuit building blocks", CANS 2009, section 3 (one AND
gate for each bit of a sum, a comparison or a selection).
"""

from __future__ import annotations

import numpy as np

from quorate.privacy.two_party.channel import Array
from quorate.privacy.two_party.garbling import Gates


def split_bits(numbers: Array, count: int) -> Array:
    """Return the lowest bits (count, ...) of integers (...), uint8."""
    return np.stack([((numbers >> place) & 1).astype(np.uint8) for place in range(count)])


def add(gates: Gates, left: Array, right: Array) -> Array:
    """Return the sum of two words, modulo 2^bits."""
    total, carry = left ^ right, np.zeros_like(left[0])
    for place in range(len(left) - 1):
        carry = carry ^ gates.conjoin(left[place] ^ carry, right[place] ^ carry)
        total[place + 1] ^= carry
    result: Array = total
    return result


def relu(gates: Gates, word: Array) -> Array:
    """Return max(x, 0)."""
    return np.concatenate((gates.conjoin(word[:-1], gates.invert(word[-1:])), np.zeros_like(word[-1:])))


def is_greater(gates: Gates, left: Array, right: Array) -> Array:
    """Return the wires (..., 2) that say where `left` is greater than `right`."""
    greater: Array = np.zeros_like(left[0])
    for place in range(len(left)):
        one, other = (right, left) if place == len(left) - 1 else (left, right)  # the sign bit counts negatively
        greater = one[place] ^ gates.conjoin(one[place] ^ greater, other[place] ^ greater)
    return greater


def maximum(gates: Gates, candidates: Array, payload_bits: int = 0) -> Array:
    """Return the largest of the words (bits, candidates, ..., 2), and the first of them if several are equal.

    Args:
        payload_bits: The number of lowest bits that are not compared, but selected with the others.
    """
    while (count := candidates.shape[1]) > 1:
        paired = count - count % 2
        earlier, later = candidates[:, 0:paired:2], candidates[:, 1:paired:2]
        later_wins = is_greater(gates, later[payload_bits:], earlier[payload_bits:])
        winners = earlier ^ gates.conjoin(earlier ^ later, later_wins)
        candidates = np.concatenate((winners, candidates[:, paired:]), axis=1)
    return candidates[:, 0]


def argmax(gates: Gates, candidates: Array) -> Array:
    """Return the unsigned index of the first largest of the words (bits, candidates, ..., 2)."""
    shape = candidates.shape[1:-1]
    index_bits = (shape[0] - 1).bit_length()
    indices = np.broadcast_to(np.arange(shape[0]).reshape(-1, *[1] * (len(shape) - 1)), shape)
    tagged = np.concatenate((gates.constant(split_bits(indices, index_bits)), candidates))
    return maximum(gates, tagged, index_bits)[:index_bits]


def all_true(gates: Gates, wires: Array) -> Array:
    """Return AND of wires (count, ..., 2) along their first dimension."""
    while (count := len(wires)) > 1:
        half = count // 2
        wires = np.concatenate((gates.conjoin(wires[:half], wires[half : 2 * half]), wires[2 * half :]))
    result: Array = wires[0]
    return result


def fits(gates: Gates, word: Array, bits: int) -> Array:
    """Return the wires (..., 2) that say which numbers fit into a signed word of fewer bits."""
    return all_true(gates, gates.invert(word[bits - 1 : -1] ^ word[-1]))
