"""Records which of the user's files a computation reads, so that its result is reused only while they are unchanged.

Files are noticed by Python's audit event `open` (PEP 578). Compiled libraries open files without this event;
`quorate.analyses.cache_key` covers them by what was loaded from them. A record also has the folders that the user's
code lists and the environment variables that it reads, named as in `quorate.core.user_inputs`.
"""

from __future__ import annotations

import functools
import glob
import hashlib
import os
import re
import stat
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from importlib.util import source_from_cache
from typing import Any

from quorate.core.library_files import is_library_file
from quorate.core.user_inputs import VARIABLE, WRITING, read_variable, watch_inputs
from quorate.core.user_modules import list_user_modules, track_imports

_EVENTS = frozenset(["open", "os.rename", "tempfile.mkdtemp"])
_OUTPUTS = re.compile(r"runs|advice|audits|advised\.toml|__pycache__|.*\.html")  # studies add these to a folder
_SYSTEM = ("/proc/", "/sys/", "/dev/", "/etc/")
_LARGE = 1 << 28  # bytes above which a file is identified by its size and time of modification
_SETTLED = 2.0  # seconds after which a further change gives a file another timestamp, on any file system
_MOST_IN_FOLDER = 64  # files that are listed one by one; for more, their folder is listed

_recordings: list[_Recording] = []
_earlier: dict[str, dict[str, str]] = {}
"""The files that were read in this process, by group: code may keep their content, and not open them again."""
_loaded: dict[str, dict[str, str]] = {}
"""The files from which the key of each group was computed."""
_thread = threading.local()


def digest_path(path: str) -> str:
    """Return a digest of a file's content, or of the names, sizes and times of a folder's files; "" if it is absent."""
    was_busy, _thread.is_busy = getattr(_thread, "is_busy", False), True
    try:
        if path.startswith(VARIABLE):
            return _digest_secret(path, read_variable(path))
        if path.endswith(os.sep):
            names = sorted(name for name in os.listdir(path) if not _OUTPUTS.fullmatch(name))
            return hashlib.sha256(ascii(names).encode()).hexdigest()[:32]
        status = os.stat(path)
        if stat.S_ISDIR(status.st_mode):
            files = [(each.name, each.stat()) for each in os.scandir(path) if each.is_file()]
            listing = sorted((name, each.st_size, each.st_mtime_ns) for name, each in files)
            return hashlib.sha256(repr(listing).encode()).hexdigest()[:32]
        if not stat.S_ISREG(status.st_mode):
            return os.urandom(16).hex()  # a pipe has other content each time
        if status.st_size > _LARGE:
            return f"{status.st_size} bytes at {status.st_mtime_ns}"
        digest = _digest_content if time.time() - status.st_ctime > _SETTLED else _digest_content.__wrapped__
        return digest(path, (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns))
    except (OSError, ValueError):  # polars takes patterns, such as `*.parquet`
        return ",".join(digest_path(each) for each in sorted(glob.glob(path)) if each != path) if "*" in path else ""
    finally:
        _thread.is_busy = was_busy


@functools.lru_cache(maxsize=1 << 16)
def _digest_content(path: str, version: tuple[int, ...]) -> str:
    """Return the digest of a file; `version` invalidates the cache when the file changes."""
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()[:32]


@functools.lru_cache(maxsize=1 << 10)
def _digest_secret(name: str, value: str | None) -> str:
    """Hash an environment variable's value with scrypt, which slows down guessing in case it is a password."""
    if value is None:
        return ""
    return hashlib.scrypt(os.fsencode(value), salt=os.fsencode(name), n=1 << 14, r=8, p=1, dklen=16).hex()


def is_unchanged(files: Any) -> bool:
    """Return whether all files of a record, as `record_files` yields it, still have their digests."""
    return isinstance(files, Mapping) and all(digest_path(path) == digest for path, digest in files.items())


class _Recording:
    """The files that one computation has read so far."""

    def __init__(self, files: dict[str, str], on_file: Callable[[str, str], None], ignored: tuple[str, ...]) -> None:
        """Set up a record of the files that one computation reads, with the callback `on_file`."""
        self.files, self._on_file, self.ignored = files, on_file, ignored
        self._seen, self._in_folder = set[str](), Counter[str]()

    def add(self, path: str, is_written: bool = False) -> None:
        """Record the digest of a file or environment variable that was read.

        Written files, library files and ignored files are skipped.
        """
        if path in self._seen or path.startswith(self.ignored):
            return
        self._seen.add(path)
        if path.startswith(VARIABLE):
            if VARIABLE in self.files and path != VARIABLE:
                return
        elif is_written or is_library_file(path) or (os.path.isdir(path) and not path.endswith(os.sep)):
            return
        elif not path.endswith(".py"):
            folder = os.path.dirname(path)
            self._in_folder[folder] += 1
            if self._in_folder[folder] > _MOST_IN_FOLDER + 1:
                return
            path = folder if self._in_folder[folder] > _MOST_IN_FOLDER else path
        self.files[path] = digest_path(path)
        self._on_file(path, self.files[path])

    def notice_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Record the file that an audit event opens or renames, or exclude a new temporary folder."""
        if event not in _EVENTS or getattr(_thread, "is_busy", False):
            return
        named = arguments[1 if event == "os.rename" else 0]
        if isinstance(named, int):  # a file descriptor
            return
        _thread.is_busy = True
        try:
            path = os.path.abspath(os.fsdecode(named))
            if path.endswith(".pyc"):
                with suppress(ValueError):
                    path = source_from_cache(path)
            if event == "tempfile.mkdtemp":
                self.ignored += (path + os.sep,)
            else:
                self.add(path, is_written=event == "os.rename" or bool(arguments[2] & WRITING))
        finally:
            _thread.is_busy = False


@contextmanager
def record_files(
    group: str, on_file: Callable[[str, str], None] = lambda path, digest: None, ignore: os.PathLike[str] | None = None
) -> Iterator[dict[str, str]]:
    """Yield the digests of the user's modules and of the files that are read within the context, by their paths.

    Args:
        group: The name shared by computations with the same code, which inherit each other's files within a process; ""
            for none.
        on_file: A function that receives each path and digest as soon as they are known; a later call overrides.
        ignore: A folder of outputs.
    """
    ignored = (*_SYSTEM, *([os.path.abspath(ignore) + os.sep] if ignore else []))
    recording = _Recording(dict(_earlier.get(group, {})), on_file, ignored)
    for path, digest in recording.files.items():
        on_file(path, digest)
    for path in list_user_modules().values():
        recording.add(path)
    _recordings.append(recording)
    try:
        with track_imports(), watch_inputs(recording.add, recording.notice_event):
            yield recording.files
    finally:
        _recordings.remove(recording)
        remember_files(group, recording.files)
        for path in list_changed(group):  # the result is not that of its key, even if the change is undone
            recording.files[path] = "changed meanwhile"
            on_file(path, recording.files[path])


def record_file(path: str) -> str:
    """Add a file to all active recordings, and return its digest."""
    for recording in list(_recordings):
        recording.add(os.path.abspath(path))
    return digest_path(path)


def remember_loaded(group: str, paths: Iterable[str]) -> None:
    """Store the current digests of the files from which a group's cache key was computed."""
    _loaded[group] = {path: digest_path(path) for path in paths if not path.startswith(VARIABLE)}


def list_changed(group: str) -> list[str]:
    """Return the files that have changed since the key of a group was computed from them."""
    return [path for path, digest in _loaded.get(group, {}).items() if digest_path(path) != digest]


def remember_files(group: str, files: Mapping[str, str]) -> None:
    """Add files that were read to all later records of a group in this process."""
    if group:
        _earlier.setdefault(group, {}).update({path: each for path, each in files.items() if not path.endswith(".py")})
