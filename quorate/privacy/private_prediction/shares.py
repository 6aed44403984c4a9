"""Additive and XOR shares of two servers, and the streams from which the owner deals them.

The owner shares a key with each server. Masks and the first server's shares are read from these streams, so that only
the second server's shares have to be sent.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from torch import Tensor

from quorate.core.errors import RunError

KEY_BYTES = 32


class Stream:
    """A stream of pseudorandom bytes: AES-256 in counter mode.

    Args:
        key: 32 random bytes, used for nothing else.
    """

    def __init__(self, key: bytes) -> None:
        """Start a pseudorandom byte stream from a key, using AES in counter mode."""
        self._encryptor = Cipher(algorithms.AES(key), modes.CTR(bytes(16))).encryptor()

    def read(self, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        """Return the next bytes of the stream as uniformly random integers."""
        count = torch.Size(shape).numel() * dtype.itemsize
        if not count:
            return torch.empty(tuple(shape), dtype=dtype)
        return torch.frombuffer(bytearray(self._encryptor.update(bytes(count))), dtype=dtype).view(tuple(shape))


class Dealer:
    """The owner's side of secret sharing: it deals shares, which each server takes in the same order.

    Args:
        keys: the keys that the owner shares with the first and the second server.
        own: a key that no server knows.
    """

    def __init__(self, keys: tuple[bytes, bytes], own: bytes) -> None:
        """Create the pseudorandom streams for secret sharing: one for each server, and one for the owner."""
        self._streams, self._own = (Stream(keys[0]), Stream(keys[1])), Stream(own)
        self._sent: list[Tensor] = []

    def mask(self, shape: Sequence[int]) -> Tensor:
        """Return a uniformly random mask, int64, of which each server has an additive share."""
        first, second = (stream.read(shape, torch.int64) for stream in self._streams)
        return first + second

    def random_bits(self, shape: Sequence[int]) -> Tensor:
        """Return bytes of random bits that no server knows."""
        return self._own.read(shape, torch.uint8)

    def share(self, value: Tensor) -> None:
        """Deal additive shares of int64 numbers."""
        self._sent.append(value - self._streams[0].read(value.shape, value.dtype))

    def share_bits(self, value: Tensor) -> None:
        """Deal XOR shares of integers of any type."""
        self._sent.append(value ^ self._streams[0].read(value.shape, value.dtype))

    def take_outgoing(self) -> Tensor:
        """Return the buffered shares for the second server, (bytes,), uint8, and clear the buffer."""
        parts, self._sent = [each.contiguous().view(-1).view(torch.uint8) for each in self._sent], []
        return torch.cat(parts) if parts else torch.empty(0, dtype=torch.uint8)


class Holder:
    """A server's side of secret sharing: it takes its shares of the values that the owner deals.

    Args:
        server: 0 or 1.
        key: the key that this server shares with the owner.
    """

    def __init__(self, server: int, key: bytes) -> None:
        """Create the pseudorandom stream from which server 0 or 1 takes its secret shares."""
        self.server, self._stream = server, Stream(key)
        self._received, self._taken = torch.empty(0, dtype=torch.uint8), 0

    def receive(self, dealt: Tensor) -> None:
        """Store the shares dealt to the second server, (bytes,), uint8, replacing the previous ones."""
        self._received, self._taken = dealt, 0

    def mask(self, shape: Sequence[int]) -> Tensor:
        """Return this server's share of a mask."""
        return self._stream.read(shape, torch.int64)

    def take(self, shape: Sequence[int], dtype: torch.dtype = torch.int64) -> Tensor:
        """Return this server's share of the next value that the owner dealt.

        Raises:
            RunError: if the owner has sent too few bytes.
        """
        if self.server == 0:
            return self._stream.read(shape, dtype)
        count = torch.Size(shape).numel() * dtype.itemsize
        part = self._received[self._taken : self._taken + count]
        self._taken += count
        if len(part) != count:
            raise RunError(
                "the model's owner has sent fewer shares than this server needs",
                "start all parties with the same model",
            )
        return part.clone().view(dtype).view(tuple(shape))
