"""Garbled gates with free XOR and half gates, for whole arrays of wires at once.

An array of wires is an array (..., 2) of labels. The garbler holds the label of the value 0, and the label of 1 is that
label XOR `delta`. The evaluator holds the label of the true value. For both, XOR of wires is `^` of their arrays. The
lowest bit of a label is its colour, which selects the row of a garbled table.

Sources: Kolesnikov and Schneider, "Improved garbled circuit: free XOR gates and applications", ICALP 2008; Zahur,
Rosulek and Evans, "Two halves make a whole", EUROCRYPT 2015, figure 2.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import numpy as np

from quorate.privacy.two_party.channel import Array, Channel
from quorate.privacy.two_party.hashing import BlockHash, keep_where


class Gates(Protocol):
    """The operations from which a circuit is built, so that one function both garbles and evaluates it."""

    def constant(self, bits: Array) -> Array:
        """Return wires for bits (...) that the garbler knows. The evaluator uses only their shape."""

    def invert(self, wires: Array) -> Array:
        """Return NOT of each wire."""

    def conjoin(self, left: Array, right: Array) -> Array:
        """Return AND of two arrays of wires, which are broadcast against each other. Each gate costs 32 bytes."""


@dataclass(frozen=True)
class Garbler:
    """The owner's gates, which write garbled tables to the channel; see `Gates`."""

    channel: Channel
    hasher: BlockHash
    delta: Array

    def constant(self, bits: Array) -> Array:
        """Return the zero labels of wires that carry bits known to the garbler."""
        # The evaluator's label is zero for either value, so nothing has to be sent.
        return keep_where(bits.astype(np.uint64), self.delta)

    def invert(self, wires: Array) -> Array:
        """Garble NOT gates by XOR of the wire labels with the global offset `delta`."""
        inverted: Array = wires ^ self.delta
        return inverted

    def conjoin(self, left: Array, right: Array) -> Array:
        """Garble AND gates with half gates, write their tables to the channel, and return the output labels."""
        inputs = np.stack(np.broadcast_arrays(left, right))
        zero, one = self.hasher.hash(inputs, self.invert(inputs))
        colours, tables = _colour(inputs), zero ^ one
        tables[0] ^= keep_where(colours[1], self.delta)
        tables[1] ^= inputs[0]
        self.channel.write(tables)
        return _join_halves(inputs, zero, tables)

    def reveal(self, wires: Array) -> None:
        """Let the evaluator read the values of wires."""
        self.channel.write(_colour(wires).astype(np.uint8))

    def share(self, word: Array) -> Array:
        """Convert garbled numbers x to additive shares, and return the masks r (...), uint32.

        The evaluator gets (x + r) mod 2^32.

        Args:
            word: The bits (bits, ..., 2) of unsigned numbers x, lowest first.
        """
        colours = _colour(word)
        first = word ^ keep_where(colours, self.delta)  # the labels of colour 0, whose value is `colours`
        pad, other_pad = (each[..., 0].astype(np.uint32) for each in self.hasher.hash(first, self.invert(first)))
        places = np.arange(len(word), dtype=np.uint32).reshape(-1, *[1] * (word.ndim - 2))
        values = colours.astype(np.uint32)
        masks = pad - (values << places)
        self.channel.write(masks + ((1 - values) << places) - other_pad)
        total: Array = masks.sum(0, dtype=np.uint32)
        return total


@dataclass(frozen=True)
class Evaluator:
    """The client's gates, which read garbled tables from the channel; see `Gates`."""

    channel: Channel
    hasher: BlockHash

    def constant(self, bits: Array) -> Array:
        """Return all-zero labels for constant wires; only the shape of `bits` is used."""
        return np.zeros((*bits.shape, 2), np.uint64)

    def invert(self, wires: Array) -> Array:
        """Return the labels unchanged, since the garbler alone applies NOT gates."""
        return wires

    def conjoin(self, left: Array, right: Array) -> Array:
        """Evaluate AND gates with garbled tables read from the channel, and return the output labels."""
        inputs = np.stack(np.broadcast_arrays(left, right))
        (hashed,) = self.hasher.hash(inputs)
        return _join_halves(inputs, hashed, self.channel.read(inputs.shape))

    def reveal(self, wires: Array) -> Array:
        """Return the values (...) of wires that the garbler reveals."""
        values: Array = _colour(wires) ^ (self.channel.read(wires.shape[:-1], np.uint8) & 1)
        return values

    def share(self, word: Array) -> Array:
        """Convert garbled numbers x to the evaluator's additive share (x + r) mod 2^32, uint32; see `Garbler.share`."""
        (hashed,) = self.hasher.hash(word)
        corrections = self.channel.read(word.shape[:-1], np.uint32) * _colour(word).astype(np.uint32)
        total: Array = (hashed[..., 0].astype(np.uint32) + corrections).sum(0, dtype=np.uint32)
        return total


def _colour(labels: Array) -> Array:
    """Return each label's colour: its lowest bit, which selects the row of a garbled table."""
    return labels[..., 0] & 1


def _join_halves(inputs: Array, hashed: Array, tables: Array) -> Array:
    """Return the output labels of AND gates from the labels, hashes and tables (2, ..., 2) of both half gates."""
    halves = hashed ^ keep_where(_colour(inputs), np.stack((tables[0], tables[1] ^ inputs[0])))
    output: Array = halves[0] ^ halves[1]
    return output
