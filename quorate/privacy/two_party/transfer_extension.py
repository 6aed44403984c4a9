"""Any number of correlated oblivious transfers from 128 base transfers (IKNP).

In each transfer, the sender gets a random block q, and the receiver gets q ^ (choice * delta). The sender's secret
`delta` is the same in all transfers. It is also the offset of the garbled circuits, so these blocks are wire labels.
The receiver sends 16 bytes for each transfer, and the sender nothing.

Source: Ishai, Kilian, Nissim and Petrank, "Extending oblivious transfers efficiently", CRYPTO 2003, section 3, in the
form of Asharov et al., "More efficient oblivious transfer and extensions", CCS 2013, section 5.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import prod

import numpy as np

from quorate.privacy.private_prediction.shares import Stream
from quorate.privacy.two_party.base_transfers import draw_bytes, receive_keys, send_keys
from quorate.privacy.two_party.channel import Array, Channel, Steps
from quorate.privacy.two_party.hashing import KEY_BYTES, BlockHash

BASE_TRANSFERS = 128


@dataclass(frozen=True)
class Sender:
    """The owner's side of a session.

    Args:
        delta: The secret block (2,). Its lowest bit is 1, so that the two labels of a wire differ in that bit.
        streams: The stream of each base transfer that the bit of `delta` has selected.
    """

    channel: Channel
    hasher: BlockHash
    delta: Array
    streams: Sequence[Stream]

    def transfer(self, shape: Sequence[int]) -> Array:
        """Read the receiver's request, and return the blocks (*shape, 2) that belong to the choice 0."""
        count = prod(shape)
        length = -(-count // 8)
        request = self.channel.read((BASE_TRANSFERS, length), np.uint8)
        request *= _unpack_block(self.delta)[:, None]
        return transpose_bits(_read_rows(self.streams, length) ^ request)[:count].reshape(*shape, 2)


@dataclass(frozen=True)
class Receiver:
    """The client's side of a session.

    Args:
        streams: The first streams of all base transfers, and the second streams.
    """

    channel: Channel
    hasher: BlockHash
    streams: tuple[Sequence[Stream], Sequence[Stream]]

    def transfer(self, choices: Array) -> Array:
        """Write a request, and return the blocks (..., 2) that the bits `choices` (...) select."""
        packed = np.packbits(choices.astype(np.uint8).reshape(-1), bitorder="little")
        first, second = (_read_rows(streams, len(packed)) for streams in self.streams)
        self.channel.write(first ^ second ^ packed)
        return transpose_bits(first)[: choices.size].reshape(*choices.shape, 2)


def start_sender(channel: Channel, random: Stream) -> Steps[Sender]:
    """Run the base transfers as the owner, who is their receiver."""
    delta = draw_bytes(random, 16).view(np.uint64)
    delta[0] |= 1
    keys = yield from receive_keys(channel, random, _unpack_block(delta))
    hash_key = draw_bytes(random, KEY_BYTES)
    channel.write(hash_key)
    return Sender(channel, BlockHash(bytes(hash_key)), delta, [Stream(key) for key in keys])


def start_receiver(channel: Channel, random: Stream) -> Steps[Receiver]:
    """Run the base transfers as the client, who is their sender."""
    pairs = yield from send_keys(channel, random, BASE_TRANSFERS)
    hasher = BlockHash(bytes(channel.read((KEY_BYTES,), np.uint8)))
    return Receiver(channel, hasher, ([Stream(key) for key, _ in pairs], [Stream(key) for _, key in pairs]))


def transpose_bits(rows: Array) -> Array:
    """Return the columns of a bit matrix (128, n), uint8, as blocks (8 n, 2). The lowest bit of a byte comes first."""
    squares: Array = np.ascontiguousarray(rows.reshape(16, 8, -1).transpose(0, 2, 1)).view(np.uint64)
    # Each number is a square of 8 x 8 bits; see Warren, "Hacker's Delight", section 7-3.
    for distance, mask in ((7, 0x00AA00AA00AA00AA), (14, 0x0000CCCC0000CCCC), (28, 0x00000000F0F0F0F0)):
        swapped = (squares ^ (squares >> distance)) & mask
        squares = squares ^ swapped ^ (swapped << distance)
    return np.ascontiguousarray(squares.view(np.uint8).reshape(16, -1).T).view(np.uint64)


def _read_rows(streams: Sequence[Stream], length: int) -> Array:
    """Read `length` bytes from each pseudorandom stream, and stack them as rows."""
    return np.stack([draw_bytes(stream, length) for stream in streams])


def _unpack_block(block: Array) -> Array:
    """Unpack a block into one uint8 for each bit, least significant bit first."""
    return np.unpackbits(block.view(np.uint8), bitorder="little")
