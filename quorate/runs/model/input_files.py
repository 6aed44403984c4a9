"""Reads files as inputs of a trained model; nothing is unpickled."""

from __future__ import annotations

import zipfile
import zlib
from pathlib import Path

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load
from torch import Tensor

from quorate.core import limits
from quorate.core.errors import DataError
from quorate.tasks import Task
from quorate.tasks.data.new_rows import NewRows, read_new_rows
from quorate.tasks.readers import open_file

ARRAYS = (".npy", ".npz", ".safetensors")
"""The extensions of files that hold arrays."""
_UNREADABLE = (OSError, ValueError, TypeError, EOFError, MemoryError, SafetensorError, zipfile.BadZipFile, zlib.error)


def read(path: Path) -> tuple[Tensor, Tensor | None]:
    """Return inputs (n, ...), and targets (n, ...) if there are any.

    Args:
        path: `.npy`, an array of inputs; or `.npz` or `.safetensors`, with `x` and perhaps `y`.

    Raises:
        DataError: if there is no such file, it is of another kind or damaged, or x and y don't fit together.
    """
    try:
        held = _load_arrays(path)
    except FileNotFoundError as error:
        raise DataError(f"there is no file `{path}`") from error
    except _UNREADABLE as error:
        raise DataError(f"`{path}` can't be read: {str(error)[:200]}") from error
    if "x" not in held:
        raise DataError(f"`{path}` holds no `x`", f"it holds {', '.join(sorted(held)[:8]) or 'nothing'}")
    x, y = held["x"], held.get("y")
    if not x.dim() or (y is not None and (not y.dim() or len(y) != len(x))):
        raise DataError(f"`{path}`: x and y must hold one entry per sample")
    return x, y


def read_for(task: Task, path: Path) -> NewRows:
    """Read a file as inputs for a task's model: arrays (see `read`), or a table with the columns of the task's data.

    Raises:
        DataError: if they can't be read.
    """
    if path.suffix in ARRAYS:
        return NewRows(*read(path), is_table=False)
    return read_new_rows(path, task.train) if task.read_rows is None else task.read_rows(path)


def _load_arrays(path: Path) -> dict[str, Tensor]:
    """Load the tensors of an .npy, .npz or .safetensors file by name, within the memory limits."""
    if path.suffix not in ARRAYS:
        raise DataError(f"`{path}` is not a file of inputs", "write inputs with numpy.save, as .npy")
    size = path.stat().st_size
    with open_file(path) as file:
        limits.require_memory(f"`{path}`", size)
        if path.suffix == ".safetensors":
            return load(file.read())
        held = np.load(file, allow_pickle=False)
        if isinstance(held, np.ndarray):
            return {"x": torch.from_numpy(held)}
        entries = [each for each in held.zip.infolist() if each.filename.removesuffix(".npy") in ("x", "y")]
        expanded = sum(each.file_size for each in entries)
        limits.require_expansion(path, expanded, size)
        limits.require_memory(f"`{path}`", expanded)
        return {name: torch.from_numpy(held[name]) if name in ("x", "y") else torch.empty(0) for name in held.files}
