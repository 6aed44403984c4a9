"""The user's modules: those that belong to neither Python, an installed package nor Quorate.

Python imports a module once in a process. In a notebook, its file may change afterwards.
"""

from __future__ import annotations

import importlib.util
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import ModuleType
from typing import Any, NamedTuple

from quorate.core.library_files import is_library_file
from quorate.core.single_run import get_single_run
from quorate.core.user_inputs import VARIABLE, read_variable, watch_inputs

_last_scan: tuple[dict[str, ModuleType], dict[str, str]] = ({}, {})


def find_user_file(module: Any) -> str | None:
    """Return the file of a user's module; None for any other module, and for the main script."""
    names = object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}  # may be lazy
    path = names.get("__file__")
    if not isinstance(path, str) or not os.path.isabs(path) or names.get("__name__") in ("__main__", "__mp_main__"):
        return None
    return None if is_library_file(path) else path


def list_user_modules() -> dict[str, str]:
    """Return the files of the user's modules that this process has imported, by the names of the modules."""
    global _last_scan
    modules, files = _last_scan
    if modules != sys.modules:  # comparing thousands of modules is much faster than inspecting them
        modules = sys.modules.copy()
        files = {name: path for name, module in modules.items() if (path := find_user_file(module))}
        _last_scan = (modules, files)
    return dict(files)


class _Import(NamedTuple):
    """A record of a user's module at the time when it was first seen.

    Args:
        spec: The module's `__spec__`, which `importlib.reload` replaces.
        version: The size and modification time of the module's file.
        is_ours: Whether Quorate imported the module for a recipe, rather than the user's own program.
    """

    spec: Any
    version: tuple[int, int] | None
    is_ours: bool


_MOST_INPUTS = 10_000  # of one import; each is checked whenever a recipe is read
_UNTRACKED = "?"  # stands for the unknown inputs of a single run, which count as changed when it has ended
_imports: dict[str, _Import] = {}
_inputs: dict[str, object] = {}
"""The versions of the inputs that recipes' modules have read and may have cached, by input name."""


def _read_version(path: str) -> tuple[int, int] | None:
    """Return a file's size and modification time, to detect changes; None if it can't be accessed."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_size, status.st_mtime_ns


def _get_spec(name: str) -> Any:
    """Return the import spec of an already imported module, or None."""
    return getattr(sys.modules.get(name), "__spec__", None)


@contextmanager
def track_imports() -> Iterator[None]:
    """Record the user's modules imported within the context as belonging to a recipe; see `forget_changed`."""
    before, began = set(sys.modules), time.time_ns()
    try:
        yield
    finally:
        for name in set(sys.modules) - before:
            if (path := find_user_file(sys.modules.get(name))) and (version := _read_version(path)):
                _imports[name] = _Import(_get_spec(name), version if version[1] <= began else None, is_ours=True)


@contextmanager
def track_inputs() -> Iterator[None]:
    """Record the imports, and the files and variables that user code reads, in the context; see `forget_changed`."""
    if get_single_run() is not None:
        _inputs.setdefault(_UNTRACKED, get_single_run())
        with track_imports():
            yield
        return
    names = list[str]()
    try:
        with track_imports(), watch_inputs(names.append):
            yield
    finally:
        for name in list(dict.fromkeys(names))[:_MOST_INPUTS]:
            _inputs.setdefault(name, _read_input(name))


def _read_input(name: str) -> object:
    """Return a value that changes when an input does: a variable's value, or a path's size and modification time."""
    if name == _UNTRACKED:
        return get_single_run()
    if name.startswith(VARIABLE):
        return read_variable(name)
    if os.path.isdir(name) and not name.endswith(os.sep):
        return True
    return _read_version(name)


def list_stale() -> dict[str, str]:
    """Return the files of user modules that have changed since they were imported, by module name.

    For a module that the user's own program has imported, only changes after the first call are detected.
    """
    stale = {}
    for name, path in list_user_modules().items():
        version, spec = _read_version(path), _get_spec(name)
        if name not in _imports or _imports[name].spec is not spec:
            _imports[name] = _Import(spec, version, is_ours=False)
        elif version not in (None, _imports[name].version):
            stale[name] = path
    return stale


def forget_changed() -> None:
    """Unload the modules imported for recipes if any may be out of date, so that they are imported again on next use.

    That is the case if a user's module has changed, or a file or environment variable that one of them has read. All
    are unloaded together, since each may hold objects of another. Modules that the user's own program has imported are
    kept.
    """
    known = dict(_imports)
    stale = list_stale()
    held = {id(each) for each in list(vars(sys.modules["__main__"]).values())}
    ours = {name for name, each in _imports.items() if each.is_ours and _get_spec(name) is each.spec}
    ours = {name for name in ours if name in sys.modules and id(sys.modules[name]) not in held}
    is_reloaded = any(each is not _imports[name] for name, each in known.items())
    if not (is_reloaded or ours & stale.keys() or any(_read_input(name) != each for name, each in _inputs.items())):
        return
    _inputs.clear()
    for name in ours:
        module = sys.modules.pop(name)
        del _imports[name]
        package, _, member = name.rpartition(".")
        if package not in ours and getattr(sys.modules.get(package), member, None) is module:
            delattr(sys.modules[package], member)  # where `from package import member` would find it
        if name in stale:
            with suppress(OSError):  # Python takes it for current after an edit of the same size in the same second
                os.unlink(importlib.util.cache_from_source(stale[name]))
    importlib.invalidate_caches()
