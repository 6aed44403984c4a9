"""Gathers a few numbers of each rank, with few messages.

gloo's all-gather passes 2 (n - 1) messages through each of n ranks, one after the other, and each costs about 500
bytes and a round trip. On a slow link, that decides how long a loop takes to begin and to end. Here a rank sends up to
seven messages at once, so eight ranks need one round trip, and 64 need two.

Source: Bruck, Ho, Kipnis, Upfal and Weathersby, "Efficient algorithms for all-to-all communications in multiport
message-passing systems", IEEE TPDS 1997.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import torch
from torch import Tensor

from quorate.engines.processes.interruptible_wait import SENT_AT_ONCE

_TAG = 0x51_0A7E  # unlike those of a script's own messages
_RADIX = 8  # beyond this, the bytes of further messages take longer than a further round trip, at 1 Mbit/s and 20 ms


def list_rounds(size: int) -> list[list[tuple[int, int]]]:
    """Return for each round its messages, each as the distance of the two ranks and the number of its rows."""
    rounds = []
    known = 1
    while known < size:
        rounds.append([(far, min(known, size - far)) for far in range(known, min(size, _RADIX * known), known)])
        known *= _RADIX
    return rounds


def is_small(own: Tensor, size: int) -> bool:
    """Return whether `SmallGather` suits a tensor and a number of ranks; gloo may overlook a partly sent message."""
    return size > 2 and 0 < own.nbytes * (size // 2) <= SENT_AT_ONCE


class SmallGather:
    """An all-gather of a tensor (k,) in host memory, with the interface of torch's work handles; it runs in `wait`.

    Args:
        group: A process group or a gloo backend.
        timeout: Of each message; None for the group's.
    """

    def __init__(self, own: Tensor, group: Any, timeout: timedelta | None = None) -> None:
        self._group = group
        self._limit = () if timeout is None else (timeout,)
        self._rows = own.new_empty(group.size(), len(own))  # of this rank and the following ones
        self._rows[0] = own

    def wait(self) -> None:
        """Exchange the messages."""
        rank, size = self._group.rank(), self._group.size()
        for messages in list_rounds(size):
            calls = [
                self._group.recv([self._rows[far : far + count]], (rank + far) % size, _TAG) for far, count in messages
            ]
            calls += [self._group.send([self._rows[:count]], (rank - far) % size, _TAG) for far, count in messages]
            for each in calls:
                each.wait(*self._limit)

    def result(self) -> Tensor:
        """Return the tensors (n, k), by rank."""
        return torch.roll(self._rows, self._group.rank(), 0)
