"""Track the inputs that the user's code reads: files, folder listings and environment variables.

Each input has a name: the absolute path of a file, the path of a folder followed by a separator, `$NAME` of a variable,
or `$` for all variables. Python has audit events (PEP 578) for opening and listing. It has none for `os.environ`,
for `exists`, or for compiled libraries that read files, so the functions in `_PATH_FUNCTIONS` and those of `os.environ`
are wrapped within `watch_inputs`.
"""

from __future__ import annotations

import functools
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType
from typing import Any

from quorate.core.library_files import is_library_file

VARIABLE = "$"
"""The prefix of the names of environment variables."""
WRITING = os.O_WRONLY | os.O_TRUNC | os.O_EXCL
"""The `open` flags that show that a file's existing content is not read."""
_ACCESSORS = ("os", "posixpath", "collections.abc", "_collections_abc", __name__)
_NOT_FOR_USER = ("quorate", "importlib", "linecache")
_PATH_FUNCTIONS = (
    ("os", "stat"),
    ("os.path", "expanduser"),  # polars passes each path through it
    ("safetensors.numpy", "safe_open"),
    ("safetensors.torch", "safe_open"),
)

_watchers: list[Callable[[str], None]] = []
_listeners: list[Callable[[str, tuple[Any, ...]], None]] = []
_wrappers = ExitStack()
_lock = threading.Lock()
_thread = threading.local()


@contextmanager
def watch_inputs(
    on_input: Callable[[str], None], on_event: Callable[[str, tuple[Any, ...]], None] | None = None
) -> Iterator[None]:
    """Call a function with the name of each input that the user's code reads within the context.

    Args:
        on_event: A function that receives all audit events and their arguments, whichever code causes them.
    """
    _install_hook()
    with _lock:
        if not _watchers:
            for module, function in _PATH_FUNCTIONS:
                if hasattr(sys.modules.get(module), function):
                    _wrap(sys.modules[module], function, lambda path=None, *_, **__: _notice_path(path))
            _wrap(type(os.environ), "__getitem__", lambda _, name: _notice_variable(name))
            _wrap(type(os.environ), "__iter__", lambda _: _notice_variable(""))
        _watchers.append(on_input)
        if on_event is not None:
            _listeners.append(on_event)
    try:
        yield
    finally:
        with _lock:
            _watchers.remove(on_input)
            if on_event is not None:
                _listeners.remove(on_event)
            if not _watchers:
                _wrappers.close()


def read_variable(name: str) -> str | None:
    """Return the environment variable of an input name `$NAME`, or None if unset; `$` alone returns all of them."""
    return repr(sorted(os.environ.items())) if name == VARIABLE else os.environ.get(name.removeprefix(VARIABLE))


def _wrap(owner: Any, name: str, notice: Callable[..., None]) -> None:
    """Patch a function so that `notice` is called first with the same arguments, until the last watcher exits."""
    original = getattr(owner, name)

    @functools.wraps(original, updated=())
    def wrapper(*arguments: Any, **options: Any) -> Any:
        """Call `notice`, then the original function, with the same arguments."""
        notice(*arguments, **options)
        return original(*arguments, **options)

    for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):  # `shutil` consults these
        if original in functions:
            functions.add(wrapper)
            _wrappers.callback(functions.discard, wrapper)
    setattr(owner, name, wrapper)
    _wrappers.callback(setattr, owner, name, original)


@functools.cache
def _install_hook() -> None:
    """Install the Python audit hook that tracks the inputs of the user's code, once per process."""
    sys.addaudithook(_notice_event)


def _notice_event(event: str, arguments: tuple[Any, ...]) -> None:
    """Audit hook: pass an event to the listeners, and report listed folders and read files to the watchers."""
    if not _watchers:
        return
    for listener in list(_listeners):
        listener(event, arguments)
    if event in ("os.listdir", "os.scandir"):
        _notice_path(arguments[0] or os.curdir, os.sep)
    elif event == "open" and not arguments[2] & WRITING:
        _notice_path(arguments[0])


def _notice_path(path: Any, suffix: str = "") -> None:
    """Report a file or folder that the user's code accesses to the watchers, as an absolute path."""
    if isinstance(path, str | bytes | os.PathLike):
        _notify_watchers(lambda: os.path.abspath(os.fsdecode(path)).rstrip(os.sep) + suffix, through_libraries=True)


def _notice_variable(name: Any) -> None:
    """Report an environment variable that the user's code reads directly to the watchers."""
    if isinstance(name, str | bytes):  # libraries read many variables without effect, such as those of the terminal
        _notify_watchers(lambda: VARIABLE + os.fsdecode(name), through_libraries=False)


def _notify_watchers(get_name: Callable[[], str], through_libraries: bool) -> None:
    """Pass an input's name to all watchers if the user's code caused the access; ignore nested calls."""
    if getattr(_thread, "is_busy", False):
        return
    _thread.is_busy = True
    try:
        with suppress(OSError, ValueError):  # the call itself reports a wrong path
            if _is_called_by_user(sys._getframe(), through_libraries):
                for watcher in list(_watchers):
                    watcher(get_name())
    finally:
        _thread.is_busy = False


def _is_called_by_user(frame: FrameType | None, through_libraries: bool) -> bool:
    """Return whether a call stack leads back to the user's code, rather than to Quorate or an import."""
    while frame is not None:
        module, file = str(frame.f_globals.get("__name__")), frame.f_code.co_filename
        if module not in _ACCESSORS:
            if file.startswith("<frozen importlib") or module.partition(".")[0] in _NOT_FOR_USER:
                return False
            if not (file.startswith("<frozen") or (os.path.isabs(file) and is_library_file(file))):
                return True
            if not through_libraries:
                return False
        frame = frame.f_back
    return False
