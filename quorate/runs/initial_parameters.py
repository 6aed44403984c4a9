"""Keeps the initial parameters of a large model on the disk while a run trains a copy of them.

Only the diagnosis after the run needs them again. `Training.initial` stays a valid tensor: it is mapped from a file
without a name, whose pages take memory only after they are read.
"""

from __future__ import annotations

import mmap
import tempfile
import weakref
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO

import torch
from torch import Tensor

from quorate.core.memory import is_large, release_freed_memory
from quorate.core.tensor_files import iterate_bytes
from quorate.core.trees import Tree
from quorate.training.training import Training


class InitialParameters:
    """Moves a task's initial parameters to a memory-mapped file, if they are large and in CPU memory.

    Args:
        folder: The run folder, which holds the file; the system's temporary folder is often in memory.
    """

    def __init__(self, training: Training, folder: Path) -> None:
        """Move large initial CPU parameters to a memory-mapped temporary file in `folder`, to free memory."""
        self._initial = initial = training.initial()
        self._file: IO[bytes] | None = None
        if not is_large(initial.nbytes) or initial.device.type != "cpu":
            return
        # If the disk is full, they stay in memory, and the first checkpoint reports it.
        with suppress(OSError), ExitStack() as stack:
            file = stack.enter_context(tempfile.TemporaryFile(dir=folder))
            file.writelines(iterate_bytes(initial))
            file.flush()
            initial.data = torch.frombuffer(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY), dtype=initial.dtype)
            self._file = file
            weakref.finalize(self, stack.pop_all().close)
        training.gradient.adopt(initial[:])  # the module holds views of the old memory
        release_freed_memory()

    def make_writable(self, state: Tree) -> Tree:
        """Return a program's state with the read-only initial parameters replaced by a writable copy."""
        return {name: self._copy() if each is self._initial else each for name, each in state.items()}

    def _copy(self) -> Tensor:
        """Return a writable copy of the initial parameters."""
        if self._file is None:
            return self._initial.clone()
        copy = torch.empty_like(self._initial)
        self._file.seek(0)
        for piece in iterate_bytes(copy):  # from the file, since pages of the mapping would stay in memory
            self._file.readinto(piece)  # type: ignore[attr-defined]
        return copy
