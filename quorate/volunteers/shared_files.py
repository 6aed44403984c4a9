"""The data files that a task reads: the server lists them, and a volunteer downloads and verifies them."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path, PurePosixPath
from typing import BinaryIO

from quorate.core import units
from quorate.core.errors import DataError, RunError
from quorate.core.files import file_sha256
from quorate.volunteers.messages import DataFile

_RESERVE = 100 << 20  # bytes that a download leaves free on the disk


def describe_files(data: Path | None, paths: Iterable[str]) -> list[DataFile]:
    """Return the size and SHA-256 of each file, sorted by its path in the data folder.

    Args:
        paths: paths of the files; those outside the folder are left out.
    """
    files, home = dict[str, DataFile](), None if data is None else data.absolute()
    for path in sorted({Path(each).absolute() for each in paths}):
        if home is None or not path.is_relative_to(home):
            continue
        name = path.relative_to(home).as_posix()
        files[name] = DataFile(path=name, bytes=path.stat().st_size, sha256=file_sha256(path))
    return list(files.values())


def require_inside(file: DataFile) -> None:
    """Raise if a file's path could lead outside the data folder.

    Raises:
        RunError: naming it.
    """
    parts = PurePosixPath(file.path).parts
    plain = all(part.isprintable() and part not in ("..", ".") and not set(part) & set("\\:~") for part in parts)
    if not parts or file.path.startswith("/") or not plain:
        raise RunError(f"the server offers a data file with the path {file.path[:100]!r}, which is not accepted")


def require_equal(data: Path, files: Sequence[DataFile]) -> None:
    """Compare a volunteer's own copy of the data with the server's.

    Raises:
        DataError: naming the first file that is missing or differs.
    """
    for file in files:
        own = data / file.path
        if not own.is_file():
            raise DataError(f"`{data}` holds no `{file.path}`, which the task reads", "another --data FOLDER, or none")
        if own.stat().st_size != file.bytes or file_sha256(own) != file.sha256:
            raise DataError(f"`{own}` is not the server's version of this file", "leave out --data to download it")


def missing(data: Path, files: Sequence[DataFile]) -> list[DataFile]:
    """Return the files that a folder lacks; a damaged one is deleted, so that it is downloaded again."""
    lacking = []
    for file in files:
        require_inside(file)
        own = data / file.path
        if own.is_file() and own.stat().st_size == file.bytes and file_sha256(own) == file.sha256:
            continue
        own.unlink(missing_ok=True)
        lacking.append(file)
    return lacking


def require_space(data: Path, files: Sequence[DataFile], limit: int) -> None:
    """Raise if a download would exceed the volunteer's limit, or the free space on its disk.

    Args:
        limit: maximum bytes that may be downloaded.

    Raises:
        RunError: if it would; it states the number of bytes that are needed.
    """
    needed = sum(file.bytes for file in files)
    if needed > limit:
        raise RunError(
            f"the run needs {units.size(needed)} of data, more than the limit of {units.size(limit)}",
            f"--disk {-(-needed // 10**9)}GB, or --data FOLDER if you have the files",
        )
    there = sum(part.stat().st_size for file in files if (part := partial_download_path(data, file)).exists())
    free = shutil.disk_usage(data).free
    if needed - there > max(0, free - _RESERVE):
        raise RunError(
            f"the run needs {units.size(needed)} of data, but `{data}` has {units.size(free)} free",
            "free some space, or name a folder on another disk with --home FOLDER",
        )


def partial_download_path(data: Path, file: DataFile) -> Path:
    """Return the path of a file's incomplete download, which is named after the file's SHA-256."""
    own = data / file.path
    return own.with_name(f".{file.sha256[:16]}.part")


def download(data: Path, file: DataFile, read_from: Callable[[str, int, BinaryIO], None]) -> None:
    """Download a file, resuming a partial download, and move it into place if its size and SHA-256 match.

    Args:
        read_from: appends the bytes of a path in the server's folder, from a position on, to an open file.

    Raises:
        DataError: if the content is not what the server has announced.
    """
    part, own = partial_download_path(data, file), data / file.path
    part.parent.mkdir(parents=True, exist_ok=True)
    with part.open("ab") as target:
        start = target.tell() if target.tell() <= file.bytes else 0
        target.seek(target.truncate(start))
        if start < file.bytes:
            read_from(file.path, start, target)
    if part.stat().st_size != file.bytes or file_sha256(part) != file.sha256:
        part.unlink()
        raise DataError(
            f"`{file.path}` was damaged in transit, or has changed on the server", "type the same command again"
        )
    part.replace(own)
