"""The messages of one party, as arrays that are written and read in an agreed order."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from math import prod
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from quorate.core.errors import RunError

Array = NDArray[Any]
type Steps[T] = Generator[None, None, T]
"""A party's computation. At each `yield`, what it has written is sent, and the other party's next message arrives."""

SAME_VERSION = "use the same version of quorate on both machines"


class Channel:
    """A party's message buffers: the outgoing message being written, and the last received one being read."""

    def __init__(self) -> None:
        """Create empty buffers for one party's outgoing and incoming message."""
        self._written: list[Array] = []
        self._unread: Array = np.empty(0, np.uint8)

    def write(self, array: Array) -> None:
        """Append an array to the next message. The array must not change until `flush`."""
        self._written.append(np.ascontiguousarray(array).reshape(-1).view(np.uint8))

    def read(self, shape: Sequence[int], dtype: DTypeLike = np.uint64) -> Array:
        """Return a copy of the next array of the received message.

        Raises:
            RunError: if the message is too short.
        """
        count = prod(shape) * np.dtype(dtype).itemsize
        if count > len(self._unread):
            raise RunError("the other party's message is too short", SAME_VERSION)
        part, self._unread = self._unread[:count], self._unread[count:]
        return part.copy().view(dtype).reshape(shape)

    def flush(self) -> Array:
        """Return the message (bytes,) that has been written, and begin a new one.

        Raises:
            RunError: if a part of the received message has not been read.
        """
        if len(self._unread):
            raise RunError(f"the other party's message is {len(self._unread)} bytes too long", SAME_VERSION)
        parts, self._written = self._written, []
        return np.concatenate(parts) if parts else np.empty(0, np.uint8)

    def receive(self, message: Array) -> None:
        """Accept the other party's next message (bytes,), uint8."""
        self._unread = message
