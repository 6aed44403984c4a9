"""Compares a worker's copy of the common model with the server's checksum, without a wait for its GPU."""

from __future__ import annotations

from torch import Tensor

from quorate.core.device_time import Mark, _is_reached, mark
from quorate.core.host_copies import copy_to_host
from quorate.programs.rounds.messages import PARAMETERS, compute_checksum, compute_crc, sample_parameters


class CopyCheck:
    """On a GPU, a wrong copy shows a round later. It stays wrong, so the rounds in between need no check."""

    def __init__(self) -> None:
        self._pending: tuple[Tensor, Mark, int] | None = None

    def is_right(self, parameters: Tensor, checksum: int, at_once: bool) -> bool:
        """Return False if the parameters (d,) don't have a checksum, or if earlier ones have been found wrong."""
        if at_once or not parameters.is_cuda:
            self._pending = None
            return compute_checksum(parameters) == checksum
        was_right = True
        if self._pending is not None:
            sample, copied, expected = self._pending
            if not _is_reached(copied):
                return True
            was_right = compute_crc({PARAMETERS: sample}) == expected
        sample = copy_to_host(sample_parameters(parameters).contiguous())
        self._pending = (sample, mark(parameters.device), checksum)
        return was_right
