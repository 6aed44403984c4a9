"""A worker's checkpoints on disk, from which it responds to challenges.

If they exceed the disk limit, every second one is deleted, then every second one of the rest, and so on. A deleted
checkpoint can be recomputed from the one before, since replays give the same bits.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

from safetensors.torch import load, save
from torch import Tensor

from quorate.core.errors import DataError
from quorate.core.files import read_bounded, write_atomically
from quorate.proofs import deltas
from quorate.proofs.state import State, dtypes_and_shapes, max_bytes

_NAME = re.compile(r"(\d{10})(?:-from-(\d{10}))?\.safetensors")
_FULL_EVERY = 8  # with delta compression, every eighth checkpoint is stored in full


class CheckpointStore:
    """A folder of a proof's checkpoints, numbered from 0.

    Args:
        folder: the folder that holds the checkpoint files.
        disk_limit: bytes that all files may take; None: no limit. The first and the last checkpoint are always kept.
        compress: store most checkpoints as differences from others; see `quorate.proofs.deltas`.
    """

    def __init__(self, folder: Path, disk_limit: int | None = None, compress: bool = False) -> None:
        self._folder, self._disk_limit, self._compress = folder, disk_limit, compress
        self._base: tuple[int, State] | None = None

    @property
    def numbers(self) -> list[int]:
        """The stored checkpoints, ascending."""
        return sorted(self._files())

    @property
    def bytes(self) -> int:
        """The size of all files."""
        return sum(path.stat().st_size for path, _ in self._files().values())

    def _files(self) -> dict[int, tuple[Path, int | None]]:
        """Return the file of each checkpoint, and the number of its base if it is a difference."""
        files: dict[int, tuple[Path, int | None]] = {}
        for path in self._folder.glob("*.safetensors"):
            match = _NAME.fullmatch(path.name)
            if match and path.is_file() and not path.is_symlink():
                files[int(match[1])] = path, None if match[2] is None else int(match[2])
        return files

    def write(self, number: int, state: State, last: bool = False) -> None:
        """Write a checkpoint, in full or as a difference, and delete others if the disk limit is exceeded.

        Args:
            state: must not be written to afterwards.
            last: whether it is the last checkpoint of the training.
        """
        base = self._base
        alike = base is not None and base[0] < number and dtypes_and_shapes(base[1]) == dtypes_and_shapes(state)
        if self._compress and alike and base is not None and number % _FULL_EVERY and not last:
            name, content = f"{number:010d}-from-{base[0]:010d}", deltas.encode(state, base[1])
        else:
            name, content = f"{number:010d}", dict(state)
            self._base = number, state
        self._folder.mkdir(parents=True, exist_ok=True)
        write_atomically(self._folder / f"{name}.safetensors", save(content))
        if self._disk_limit is not None:
            self._thin_out(number, self._disk_limit)

    def _thin_out(self, last: int, disk_limit: int) -> None:
        """Delete every second checkpoint repeatedly until the disk limit is met.

        The last checkpoint and any delta bases are kept.
        """
        spacing = 1
        while self.bytes > disk_limit and spacing <= last:
            spacing *= 2
            files = self._files()
            kept = {number for number in files if number % spacing == 0 or number == last}
            bases = {base for number in kept if (base := files[number][1]) is not None}
            for number, (path, _) in files.items():
                if number not in kept | bases:
                    path.unlink()

    def forget_from(self, number: int) -> None:
        """Delete the checkpoints from a number on, and incomplete files of a process that was killed."""
        for path in self._folder.glob(".*.part"):
            path.unlink()
        for each, (path, _) in self._files().items():
            if each >= number:
                path.unlink()

    def read(self, number: int, initial: State | None = None) -> dict[str, Tensor]:
        """Read a stored checkpoint.

        Args:
            initial: see `read_tensors`.

        Raises:
            DataError: naming the file that is missing or damaged.
        """
        found = self._files().get(number)
        if found is None:
            raise DataError(f"checkpoint {number} in `{self._folder}` is missing")
        path, base = found
        if base is None:
            return read_tensors(path, initial)
        full = self._files().get(base)
        if full is None or full[1] is not None:
            raise DataError(f"`{path}` is a difference from checkpoint {base}, which is missing")
        try:
            return deltas.decode(read_tensors(path, initial), read_tensors(full[0], initial))
        except DataError as error:
            raise DataError(f"`{path}` can't be read: {error.problem}") from error

    def latest_up_to(self, number: int) -> int:
        """Return the number of the latest stored checkpoint that is at most `number`.

        Raises:
            DataError: if there is none.
        """
        earlier = [each for each in self.numbers if each <= number]
        if not earlier:
            raise DataError(f"`{self._folder}` has no checkpoint up to {number}")
        return earlier[-1]


def read_tensors(path: Path, initial: State | None = None) -> dict[str, Tensor]:
    """Read tensors from an untrusted safetensors file; nothing in it is executed.

    Args:
        initial: the initial state of the training; a file that is much larger is refused.

    Raises:
        DataError: naming the file if it is missing, damaged, or too large.
    """
    if path.is_symlink() or not path.is_file():
        raise DataError(f"`{path}` is missing, or not a regular file")
    limit = sys.maxsize - 1 if initial is None else max_bytes(initial)
    return parse_tensors(read_bounded(path, limit, "checkpoint of this training"), path)


def parse_tensors(content: bytes, path: Path) -> dict[str, Tensor]:
    """Return the tensors of a safetensors file, given its content.

    They are copies, not memory maps of the file, which a worker could change after their digests have been compared.

    Raises:
        DataError: naming the file if it is damaged.
    """
    try:
        return load(content)
    except Exception as error:  # of several types, for damaged headers
        raise DataError(f"`{path}` is truncated or damaged: {str(error)[:200]}") from error
