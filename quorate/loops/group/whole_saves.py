"""Makes `torch.save` replace a file at once, since all processes of a script for one machine write the same files.

One of them would otherwise load a file that another has just begun to write again.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import wraps
from pathlib import Path
from typing import Any

import torch


@contextmanager
def _take_turn(path: Path) -> Iterator[Path]:
    """Yield an empty folder beside a file to one process at a time, so that the disk needs room for only one copy."""
    turns = path.with_name(f".{path.name}.saving")
    while True:
        with ExitStack() as stack:
            turns.mkdir(exist_ok=True)
            try:
                descriptor = os.open(turns, os.O_RDONLY)
                stack.callback(os.close, descriptor)
                with suppress(OSError):  # some network file systems have no locks
                    fcntl.flock(descriptor, fcntl.LOCK_EX)
                if not os.path.samestat(os.fstat(descriptor), turns.stat()):
                    continue
                stack.callback(_remove_if_empty, turns)
                folder = stack.enter_context(tempfile.TemporaryDirectory(dir=turns, ignore_cleanup_errors=True))
            except FileNotFoundError:  # the process before this one has removed the folder
                continue
            yield Path(folder)
            return


def _remove_if_empty(folder: Path) -> None:
    with suppress(OSError):
        folder.rmdir()


def _can_rename(folder: Path) -> bool:
    """Try it with an empty file; the mounts of some object stores can't."""
    try:
        (folder / "empty").touch()
        (folder / "empty").replace(folder / "renamed")
    except OSError:
        return False
    return True


def _replace(written: Path, path: Path) -> None:
    with suppress(OSError):  # there is no earlier file, or the file system has no modes
        shutil.copymode(path, written)
    try:
        written.replace(path)
    except OSError:  # the file is a mount point, as in a container
        shutil.copyfile(written, path)


def _wrap(save: Callable[..., None]) -> Callable[..., None]:
    @wraps(save)
    def save_at_once(obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        path = Path(os.fsdecode(f)).resolve() if isinstance(f, str | os.PathLike) else None
        with ExitStack() as stack:
            folder = None
            if path is not None and (path.is_file() or not path.exists()):
                with suppress(OSError):  # PyTorch's own error is the one that a script expects
                    folder = stack.enter_context(_take_turn(path))
            if path is None or folder is None or not _can_rename(folder):
                save(obj, f, *args, **kwargs)
                return
            written = folder / path.name  # the archive within the file is named after it
            save(obj, written, *args, **kwargs)
            _replace(written, path)

    save_at_once.__module__ = "torch"  # where pickle looks it up, as for a pool of processes
    return save_at_once


def save_whole_files() -> None:
    """Replace `torch.save` for the rest of this process, since scripts also save after their loop."""
    if torch.save is torch.serialization.save:
        torch.save = _wrap(torch.save)
