"""Room for the packets of a process that must not hold a whole model: those beyond a budget lie in temporary files.

A packet has to be complete before it is used, and has to be kept until the other end has confirmed it.
"""

from __future__ import annotations

import mmap
import os
import tempfile
import threading
import weakref
from typing import Any

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import RunError


class Spool:
    """Allocates byte strings, each of which is freed with its last view; any thread may use it.

    Args:
        budget: The most bytes that are in memory at a time.
    """

    def __init__(self, budget: int) -> None:
        self._budget = budget
        self._lock = threading.Lock()
        self._arrays: list[weakref.ref[Any]] = []
        self._files: list[weakref.ref[mmap.mmap]] = []

    def allocate(self, size: int) -> Tensor:
        """Return uninitialised bytes (size,), or raise a `RunError` if the disk has no room for them."""
        if not size:
            return torch.empty(0, dtype=torch.uint8, device="cpu")
        with self._lock:
            if size + sum(map(len, _list_living(self._arrays))) <= self._budget:
                array = np.empty(size, np.uint8)
                self._arrays.append(weakref.ref(array))
                return torch.from_numpy(array)
            mapped = _map_temporary_file(size)
            self._files.append(weakref.ref(mapped))
        return torch.frombuffer(mapped, dtype=torch.uint8)

    def release(self) -> None:
        """Take the pages of the files out of this process's memory; they keep their contents."""
        with self._lock:
            files = _list_living(self._files)
        if hasattr(mmap, "MADV_DONTNEED"):
            for each in files:
                each.madvise(mmap.MADV_DONTNEED)


def _list_living(references: list[weakref.ref[Any]]) -> list[Any]:
    """Return the objects that still exist, and drop the references to all others."""
    living = [found for each in references if (found := each()) is not None]
    references[:] = map(weakref.ref, living)
    return living


def _map_temporary_file(size: int) -> mmap.mmap:
    try:
        with tempfile.TemporaryFile() as file:
            if hasattr(os, "posix_fallocate"):  # a write to the map would otherwise crash if the disk is full
                os.posix_fallocate(file.fileno(), 0, size)
            else:
                file.truncate(size)
            return mmap.mmap(file.fileno(), size)
    except OSError as error:
        raise RunError(
            f"a sharded worker passes large messages through temporary files, but can't make one of {size / 1e9:.2g}"
            f" GB: {error}",
            "set the environment variable TMPDIR to a folder on a local disk with room for two copies of the model",
        ) from error
