"""Anonymous files in memory, and mappings of them that keep no file descriptor open; for Linux only.

Such a file is not in `/dev/shm`, whose size therefore does not limit it. Builds of Python for old versions of glibc,
such as conda-forge's, lack `os.memfd_create`, so the C library's function stands in for it.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
from functools import cache

_MFD_CLOEXEC = 1


@cache
def _libc() -> ctypes.CDLL:
    """Load the C library once."""
    return ctypes.CDLL(None, use_errno=True)


def create_file() -> int:
    """Return the descriptor of a new, empty file in memory.

    Raises:
        OSError: if the system has no such files, or forbids them.
    """
    if hasattr(os, "memfd_create"):
        return os.memfd_create("quorate")
    if not hasattr(_libc(), "memfd_create"):
        raise OSError(errno.ENOSYS, "neither Python nor the C library has `memfd_create`")
    file = int(_libc().memfd_create(b"quorate", _MFD_CLOEXEC))
    if file < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return file


def map_file(file: int, size: int) -> mmap.mmap:
    """Map the first `size` bytes of a file until the result is no longer used; the file may be closed at once.

    Raises:
        OSError: if the process has too little memory, or too many mappings.
    """
    return mmap.mmap(file, size, trackfd=False)
