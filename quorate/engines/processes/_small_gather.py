"""Gathers a few numbers of each rank, with few messages.

gloo's all-gather passes 2 (n - 1) messages through each of n ranks, one after the other, and each costs about 500
bytes. On a slow link, that decides how long a loop takes to begin and to end. Here a rank sends log2(n) messages.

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
        """Exchange the messages; each doubles the rows that a rank knows."""
        rank, size = self._group.rank(), self._group.size()
        known = 1
        while known < size:
            count = min(known, size - known)
            receiving = self._group.recv([self._rows[known : known + count]], (rank + known) % size, _TAG)
            sending = self._group.send([self._rows[:count]], (rank - known) % size, _TAG)
            receiving.wait(*self._limit)
            sending.wait(*self._limit)
            known += count

    def result(self) -> Tensor:
        """Return the tensors (n, k), by rank."""
        return torch.roll(self._rows, self._group.rank(), 0)
