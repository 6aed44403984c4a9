"""Atomic writes, so that a reader or a resumed run sees a complete file or none, and reads of untrusted files."""

from __future__ import annotations

import errno
import fcntl
import hashlib
import json
import os
import re
import secrets
import select
import shlex
import stat
import tomllib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from math import isfinite
from pathlib import Path
from typing import Any

import tomli_w

from quorate.core import limits
from quorate.core.errors import DataError, RunError

_MOST_BITS = 1000  # of an integer; a larger one overflows a float, and may be too long to print
_PIPE_MILLISECONDS = 1000  # timeout for a writer to open a pipe
_UNSUPPORTED = (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL)  # by a file system, such as one on the network
_STRING_OR_COMMENT = re.compile(
    r'"{3}(?:[^"\\]++|\\[\s\S]|"(?!""))*+"{0,5}|"(?:[^"\\\n]++|\\.)*+"?'
    r"|'{3}(?:[^']++|'(?!''))*+'{0,5}|'[^'\n]*+'?|#.*"
)
_IN_KEY = r"[^=,\n\[\]{}]"
_LONG_WORD = re.compile(rf"(?<!{_IN_KEY}){_IN_KEY}{{{limits.NESTING},}}")
_KEY = re.compile(rf"^[ \t]*+\[++{_IN_KEY}++\]|(?<!{_IN_KEY}){_IN_KEY}++=", re.MULTILINE)


class WriteError(RunError, OSError):
    """A file can't be written, e.g. because the disk is full."""

    def __init__(self, path: Path, error: OSError) -> None:
        super().__init__(
            f"`{path}` can't be written: {error.strerror or error}",
            "free or mount space; what was written before is kept",
        )
        self.errno, self.strerror, self.filename = error.errno, error.strerror, str(path)

    def __str__(self) -> str:
        return f"{self.problem}\nhint: {self.hint}"


def quote_path(path: Path | str) -> str:
    """Return a path for use in a shell command, quoted if it contains spaces or special characters."""
    return shlex.quote(str(path)) if re.search(r"[^\w@%+=:,./-]", str(path)) else str(path)


def write_atomically(path: Path, content: bytes | Iterable[bytes | memoryview], private: bool = False) -> None:
    """Write a temporary file in the same folder, flush it to disk, and rename it to `path`.

    Args:
        content: the file's bytes, or an iterable of chunks.
        private: whether only the owner may read the file, from its creation on. A private file stays so when
            it is replaced.

    Raises:
        WriteError: if that is not possible; the file stays as it was.
    """
    try:
        _write_atomically(path, content, private or is_private(path))
    except OSError as error:
        raise WriteError(path, error) from error


def _write_atomically(path: Path, content: bytes | Iterable[bytes | memoryview], private: bool) -> None:
    """Write and sync a temporary file, then rename it to `path`; `private` restricts access to the owner."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}.part")
    if private:
        temporary.unlink(missing_ok=True)
    mode = 0o600 if private else 0o666
    try:
        with open(temporary, "wb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            file.writelines([content] if isinstance(content, bytes | bytearray | memoryview) else content)
            file.flush()
            sync_descriptor(file.fileno())
        os.replace(temporary, path)
    except BaseException:  # also Ctrl-C, as a large file takes long
        with suppress(OSError):
            temporary.unlink()
        raise


def sync_descriptor(descriptor: int, data_only: bool = False) -> None:
    """Flush an open file to disk, and wait until that is done.

    On macOS, `fsync` leaves the data in the drive's cache, and only `F_FULLFSYNC` writes them (`man 2 fsync`).

    Args:
        data_only: Whether the file's times may be written later, which is faster on Linux.
    """
    if (full_sync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(descriptor, full_sync)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
        else:
            return
    (getattr(os, "fdatasync", os.fsync) if data_only else os.fsync)(descriptor)


def sync_folder(folder: Path) -> None:
    """Flush a folder's entries to disk, and wait until that is done."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        sync_descriptor(descriptor)
    finally:
        os.close(descriptor)


def to_json(value: Any, indent: int | None = None) -> str:
    """Serialize a value as JSON, with null for NaN and infinity, which RFC 8259 does not allow."""
    return json.dumps(_replace_non_finite(value), indent=indent, allow_nan=False)


def _replace_non_finite(value: Any) -> Any:
    """Return a copy of a nested value with NaN and infinity replaced by None."""
    if isinstance(value, float):
        return value if isfinite(value) else None
    if isinstance(value, Mapping):
        return {name: _replace_non_finite(each) for name, each in value.items()}
    return [_replace_non_finite(each) for each in value] if isinstance(value, list | tuple) else value


def write_json(path: Path, value: Any, indent: int | None = 1) -> None:
    """Write a JSON file atomically; see `to_json`.

    Args:
        indent: None for a single line, which is faster: Python's encoder in C writes no other form.
    """
    write_atomically(path, (to_json(value, indent) + "\n").encode())


def read_bounded(path: Path, most: int, what: str, links: bool = False) -> bytes:
    """Read a small file from an untrusted source.

    Args:
        most: size limit in bytes; no more are read.
        what: the kind of file, for the message, e.g. "key".
        links: whether to follow a symbolic link; in an untrusted folder it could lead anywhere.

    Raises:
        DataError: if it is missing, too long, or no regular file, e.g. a pipe, on which reading would block.
    """
    more = os.O_NONBLOCK if links else os.O_NONBLOCK | os.O_NOFOLLOW
    try:
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | more)) as file:
            facts = os.fstat(file.fileno())
            if not stat.S_ISREG(facts.st_mode):
                raise DataError(f"`{path}` is not a regular file")
            content = file.read(min(most, facts.st_size) + 1)  # which allocates so much memory
    except FileNotFoundError as error:
        raise DataError(f"there is no file `{path}`") from error
    except OSError as error:
        raise DataError(f"`{path}` can't be read: {error.strerror}") from error
    if len(content) > most:
        raise DataError(f"`{path}` has more than {most} bytes, too many for a {what}")
    return content


def read_text(path: Path) -> str:
    """Read a file of settings in UTF-8, or in UTF-16 with a byte-order mark, as PowerShell writes it.

    Raises:
        OSError: if it can't be read.
        DataError: if it is no such text, or too long.
    """
    content = _read_limited(path)
    try:
        return content.decode("utf-16" if content[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise DataError(f"`{path}`: line {line} is not UTF-8", "save it as UTF-8") from error


def _read_limited(path: Path) -> bytes:
    """Read a file, a device or a pipe (such as a shell's `<(command)`), up to the size limit for TOML files."""
    with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
        is_pipe = stat.S_ISFIFO(os.fstat(file.fileno()).st_mode)
        if is_pipe:
            waiting = select.poll()
            waiting.register(file, select.POLLIN)
            waiting.poll(_PIPE_MILLISECONDS)
        os.set_blocking(file.fileno(), True)
        content = file.read(limits.TOML_BYTES + 1)
    if is_pipe and not content:
        raise DataError(f"`{path}` is a pipe to which nothing is written", "give the path of a file")
    if len(content) > limits.TOML_BYTES:
        raise DataError(
            f"`{path}` has more than {limits.TOML_BYTES:,} bytes, too many for a settings file",
            "give the path of a TOML file",
        )
    return content


class _TomlLimitError(tomllib.TOMLDecodeError):
    """A document exceeds a limit. It has no position, which the base class wants from Python 3.14 on."""

    def __init__(self, message: str) -> None:
        ValueError.__init__(self, message)


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML text into a dict, with limits on its size and depth.

    Raises:
        tomllib.TOMLDecodeError: if it is not valid, or has more keys or levels than the limits allow.
    """
    _check_key_limits(_STRING_OR_COMMENT.sub("_", text))
    try:
        whole = tomllib.loads(text)
    except RecursionError:
        raise _TomlLimitError("its values are nested too deeply") from None
    except tomllib.TOMLDecodeError:
        raise
    except ValueError:  # of `int`
        raise _TomlLimitError("a number has too many digits") from None
    level: list[Any] = [whole]
    for _ in range(limits.NESTING + 2):
        if any(isinstance(each, int) and each.bit_length() > _MOST_BITS for each in level):
            raise _TomlLimitError("a number has too many digits")
        held = (each.values() if isinstance(each, dict) else each for each in level if isinstance(each, dict | list))
        if not (level := [value for values in held for value in values]):
            return whole
    raise _TomlLimitError("its values are nested too deeply")


def _check_key_limits(bare: str) -> None:
    """Reject TOML text (stripped of strings and comments) whose keys would cost `tomllib` too much time or memory."""
    if any(each.count(".") > limits.NESTING for each in _LONG_WORD.findall(bare)):
        raise _TomlLimitError(f"a key has more than {limits.NESTING} parts")
    parts = 0
    for key in _KEY.finditer(bare):
        if (parts := parts + key[0].count(".") + 1) > limits.TOML_KEYS:
            raise _TomlLimitError(f"it has more than {limits.TOML_KEYS:,} keys")


def require_replaceable(path: Path) -> None:
    """Raise an error if an output file would overwrite a recipe, or a file needed to resume or compare a run.

    Raises:
        RunError: naming the file.
    """
    of_run = path.with_name("run.json").exists() and path.name.startswith("parameters")
    if path.exists() and (of_run or path.parent.name == "checkpoints" or path.suffix in (".toml", ".json", ".jsonl")):
        raise RunError(f"`{path}` would be lost: it is a recipe, or a part of a run", "name another file with --out")


@contextmanager
def private_folder(folder: Path, own: Callable[[str], bool] = lambda name: True) -> Iterator[None]:
    """Create a folder that only its owner can read, and make all files created within the context private too.

    Files that are already in the folder are also made private.

    Args:
        own: predicate that tells by an entry's name whether it belongs to the caller; if there are other entries, the
            folder may be shared and keeps its permissions.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    entries = list(folder.iterdir())
    found = [each for each in entries if own(each.name)]
    within = [each for entry in found if entry.is_dir() and not entry.is_symlink() for each in entry.rglob("*")]
    make_private([*found, *within, *([folder] if len(found) == len(entries) else [])])
    before = os.umask(0o077)
    try:
        yield
    finally:
        os.umask(before)


def make_private(paths: Iterable[Path]) -> None:
    """Take away the permissions of all users but the owner; links are not followed."""
    for path in paths:
        with suppress(OSError):  # it is deleted or somebody else's, or the file system has no modes
            if not path.is_symlink() and not is_private(path):
                path.chmod(path.stat().st_mode & 0o700)


def is_private(path: Path) -> bool:
    """Return whether a file or folder exists, and only its owner has permissions for it."""
    try:
        return not path.stat().st_mode & 0o077
    except OSError:
        return False


def require_private(path: Path) -> None:
    """Raise an error if other users can access a private key file.

    Raises:
        DataError: with the command that corrects it.
    """
    if path.stat().st_mode & 0o077:
        raise DataError(f"`{path}` holds a private key, but other users can read or write it", f"chmod 600 {path}")


def file_sha256(path: Path) -> str:
    """Return the SHA-256 of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _format_recipe(tables: Mapping[str, Any]) -> str:
    """Return the TOML text of a recipe.

    tomli_w moves a table's plain values before its subtables. The counts of excluded rows depend on the order of
    `rows`, so that table is written inline if it would be reordered. Other recipes keep their text, and so their hash.
    """
    task = tables.get("task")
    rows = task.get("rows") if isinstance(task, Mapping) else None
    is_subtable = [isinstance(each, Mapping) for each in rows.values()] if isinstance(rows, Mapping) else []
    if is_subtable == sorted(is_subtable):
        return tomli_w.dumps(tables)
    placeholder = secrets.token_hex(16)
    text = tomli_w.dumps({**tables, "task": {**tables["task"], "rows": placeholder}})
    return text.replace(f'"{placeholder}"', _format_inline(rows))


def _format_inline(value: object) -> str:
    if isinstance(value, Mapping):
        items = (f"{_format_inline(key)} = {_format_inline(each)}" for key, each in value.items())
        return f"{{{', '.join(items)}}}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_format_inline, value))}]"
    return tomli_w.dumps({"value": value}).removeprefix("value = ").removesuffix("\n")
