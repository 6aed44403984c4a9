"""Keeps a restarted script from replacing its files while it repeats the epochs that its run has behind it.

A script that saves its best model so far would replace that file by the first epoch's model, and reach the best one
again only later. So each new version of an earlier file is written beside it, and only the last one takes its place.
The script reads its new version from there. If it uses the file in another way, that version takes its place at once.
"""

from __future__ import annotations

import builtins
import io
import os
import shutil
import sys
from collections.abc import Callable
from contextlib import ExitStack
from contextvars import ContextVar
from functools import cache, wraps
from pathlib import Path
from typing import Any

import safetensors.torch
import torch

from quorate.core.warning_kinds import Expense, WarningText
from quorate.loops.script.hooks import replace_attributes

_HOLDING: ContextVar[HeldSaves | None] = ContextVar("held_saves", default=None)
_HOLDERS: set[HeldSaves] = set()  # of all threads
_REPLACED = ExitStack()
_USES_OF_FILES = frozenset(("open", "os.rename", "os.remove", "os.link"))
_STARTS_OF_PROGRAMS = frozenset(("subprocess.Popen", "os.system"))
_LIMITS = (
    "this party repeats the epochs that its run has behind it. Until it has caught up, its earlier files stay as they"
    " are, unless compiled code other than `torch.save` and safetensors writes them, as in h5py"
)
_RELEASED = (
    "this script repeats the epochs that its run has behind it, and moves `{path}`, appends to it, or starts a program"
    " that may read it. That file therefore has an early epoch's version until the script has caught up, so let it"
)
_DELETED = (
    "this script repeats the epochs that its run has behind it, and deletes `{path}`, which an earlier process has"
    " saved. If that was its best model, the script saves it again when it comes to that epoch, so let it catch up"
)


def _resolve(file: Any) -> Path | None:
    return Path(os.fsdecode(file)).resolve() if isinstance(file, str | bytes | os.PathLike) else None


class HeldSaves:
    """The files that the present thread has saved since `begin`.

    Args:
        warn: Shows a warning.
        log: Shows a line.
    """

    def __init__(self, warn: Callable[[WarningText], None], log: Callable[[str], None]) -> None:
        self._warn = warn
        self._log = log
        self._written: dict[Path, Path] = {}
        self._own: set[Path] = set()  # files that this process has made
        self._has_warned = False

    def begin(self) -> None:
        """Hold back each save that would replace a file of an earlier process."""
        if not _HOLDERS:
            _replace_functions()
        if self not in _HOLDERS:
            self._log(_LIMITS)
        _HOLDERS.add(self)
        _HOLDING.set(self)

    def _is_earlier(self, path: Path) -> bool:
        return path not in self._own and path.is_file()

    def redirect(self, file: Any) -> Any:
        """Return where to write what the script saves to a file."""
        path = _resolve(file)
        if path is None or path in self._written.values():
            return file
        if not self._is_earlier(path) or not os.access(path.parent, os.W_OK):
            self._own.add(path)
            return file
        # The archive within a file is named after it, so the name stays. The next process reuses a folder that is left.
        self._written[path] = path.with_name(f".{path.name}.held") / path.name
        self._written[path].parent.mkdir(exist_ok=True)
        return self._written[path]

    def locate(self, file: Any) -> Any:
        """Return where to read what the script has last saved to a file."""
        path = _resolve(file) if self._written else None
        return str(self._written[path]) if path in self._written else file

    def note_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Write the files that the script is about to use, given an audit event of Python."""
        paths = []
        if event in _STARTS_OF_PROGRAMS:
            paths = list(self._written)
        elif self._written and event in _USES_OF_FILES:
            paths = [each for each in map(_resolve, arguments[:2]) if each in self._written]
        for path in paths:
            self._release(path, keeps=True)
            if event != "os.remove":
                self._warn(Expense(_RELEASED.format(path=path.name)))
        deleted = _resolve(arguments[0]) if event == "os.remove" and not self._has_warned else None
        if deleted is not None and self._is_earlier(deleted):
            self._has_warned = True
            self._warn(Expense(_DELETED.format(path=deleted.name)))

    def _release(self, path: Path, keeps: bool) -> None:
        written = self._written.pop(path)
        token = _HOLDING.set(None)
        try:
            if keeps and written.exists():
                shutil.copymode(path, written)
                written.replace(path)
            shutil.rmtree(written.parent)
        finally:
            _HOLDING.reset(token)

    def end(self, keeps: bool) -> list[Path]:
        """Put the files into their places, or drop them; return the dropped ones."""
        if _HOLDING.get() is self:
            _HOLDING.set(None)
        _HOLDERS.discard(self)
        if not _HOLDERS:
            _REPLACED.close()
        paths = list(self._written)
        for path in paths:
            self._release(path, keeps)
        return [] if keeps else paths


def _redirect(file: Any) -> Any:
    held = _HOLDING.get()
    return file if held is None else held.redirect(file)


def _locate(file: Any) -> Any:
    held = _HOLDING.get()
    return file if held is None else held.locate(file)


def _wrap_save(save: Callable[..., None]) -> Callable[..., None]:
    @wraps(save)
    def save_or_hold(obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        save(obj, _redirect(f), *args, **kwargs)

    return save_or_hold


def _wrap_load(load: Callable[..., Any]) -> Callable[..., Any]:
    def load_held(f: Any, *args: Any, **kwargs: Any) -> Any:
        return load(_locate(f), *args, **kwargs)

    return load_held


def _wrap_open(open_file: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(open_file)
    def open_or_hold(file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if "w" in mode:
            file = _redirect(file)
        elif "r" in mode:
            file = _locate(file)
        return open_file(file, mode, *args, **kwargs)

    return open_or_hold


def _wrap_rename(rename: Callable[..., None]) -> Callable[..., None]:
    @wraps(rename)
    def rename_or_hold(src: Any, dst: Any, **folders: Any) -> None:
        rename(src, dst if folders else _redirect(dst), **folders)

    return rename_or_hold


@cache
def _add_audit_hook() -> None:
    """Add it once, since Python can't remove it."""

    def note_event(event: str, arguments: tuple[Any, ...]) -> None:
        if (held := _HOLDING.get()) is not None:
            held.note_event(event, arguments)

    sys.addaudithook(note_event)


def _replace_functions() -> None:
    """Follow the ways to replace a file, until `_REPLACED` is closed."""
    _add_audit_hook()
    _REPLACED.enter_context(replace_attributes(torch, save=_wrap_save(torch.save), load=_wrap_load(torch.load)))
    # Its functions look these up when they are called, so that also holds for those that the script has imported.
    tensors: Any = safetensors.torch
    write = _wrap_save(tensors.serialize_file)
    _REPLACED.enter_context(replace_attributes(tensors, serialize_file=write, safe_open=_wrap_load(tensors.safe_open)))
    _REPLACED.enter_context(replace_attributes(os, rename=_wrap_rename(os.rename), replace=_wrap_rename(os.replace)))
    for module in (builtins, io):  # `pathlib` calls the second one
        _REPLACED.enter_context(replace_attributes(module, open=_wrap_open(module.open)))
