"""Keeps `torch.save` from replacing files while a restarted script repeats the epochs that its run has behind it.

A script that saves its best model so far would replace that file by the first epoch's model, and reach the best one
again only later. So each file is written beside its place, and only its last version takes that place. Whoever opens or
moves the file before then gets what the script has saved, so the script notices no difference.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, wraps
from pathlib import Path
from typing import Any

import torch

_HOLDING: ContextVar[HeldSaves | None] = ContextVar("held_saves", default=None)
_USES_OF_FILES = frozenset(("open", "os.rename", "os.remove", "os.link"))
_STARTS_OF_PROGRAMS = frozenset(("subprocess.Popen", "os.system"))


def _resolve(file: Any) -> Path | None:
    return Path(os.fsdecode(file)).resolve() if isinstance(file, str | bytes | os.PathLike) else None


class HeldSaves:
    """The files that the present thread has saved since `begin`."""

    def __init__(self) -> None:
        self._written: dict[Path, Path] = {}

    def begin(self) -> None:
        """Hold back each save that would replace a file."""
        _watch_files()
        if not hasattr(torch.save, "holds_saves"):
            torch.save = _wrap(torch.save)
        _HOLDING.set(self)

    def redirect(self, file: Any) -> Any:
        """Return where to write what the script saves to a file."""
        path = _resolve(file)
        if path is None or not path.is_file() or not os.access(path.parent, os.W_OK):
            return file
        if path not in self._written:
            # The archive within the file is named after it, so the name stays.
            self._written[path] = Path(tempfile.mkdtemp(prefix=".", dir=path.parent), path.name)
        return self._written[path]

    def note_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Write the files that the script is about to use, given an audit event of Python."""
        paths = []
        if event in _STARTS_OF_PROGRAMS:
            paths = list(self._written)
        elif self._written and event in _USES_OF_FILES:
            paths = [each for each in map(_resolve, arguments[:2]) if each in self._written]
        for path in paths:
            self._release(path, keeps=True)

    def _release(self, path: Path, keeps: bool) -> None:
        written = self._written.pop(path)
        if keeps and written.exists():
            shutil.copymode(path, written)
            written.replace(path)
        shutil.rmtree(written.parent)

    def end(self, keeps: bool) -> list[Path]:
        """Put the files into their places, or drop them; return the dropped ones."""
        if _HOLDING.get() is self:
            _HOLDING.set(None)
        paths = list(self._written)
        for path in paths:
            self._release(path, keeps)
        return [] if keeps else paths


def _wrap(save: Callable[..., None]) -> Callable[..., None]:
    @wraps(save)
    def save_or_hold(obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        held = _HOLDING.get()
        save(obj, f if held is None else held.redirect(f), *args, **kwargs)

    save_or_hold.holds_saves = True  # type: ignore[attr-defined]
    return save_or_hold


@cache
def _watch_files() -> None:
    """Add the audit hook once, since Python can't remove it."""

    def note_event(event: str, arguments: tuple[Any, ...]) -> None:
        if (held := _HOLDING.get()) is not None:
            held.note_event(event, arguments)

    sys.addaudithook(note_event)
