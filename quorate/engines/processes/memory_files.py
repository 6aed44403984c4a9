"""Anonymous files in memory, and mappings of them that keep no file descriptor open; for Linux only.

Such a file is not in `/dev/shm`, whose size therefore does not limit it. Python's own functions don't suffice: builds
for old versions of glibc, such as conda-forge's, lack `os.memfd_create`, and before Python 3.13 each `mmap.mmap` keeps
a descriptor open.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import weakref
from functools import cache

_MFD_CLOEXEC = 1
_MAP_FAILED = ctypes.c_void_p(-1).value


@cache
def _libc() -> ctypes.CDLL:
    """Load the C library once, with the ctypes signatures of `mmap` and `munmap` declared."""
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.restype = ctypes.c_void_p
    libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
    libc.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
    return libc


def _last_error() -> OSError:
    """Return an `OSError` for the errno of the last ctypes call."""
    number = ctypes.get_errno()
    return OSError(number, os.strerror(number))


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
        raise _last_error()
    return file


def map_file(file: int, size: int) -> ctypes.Array[ctypes.c_char]:
    """Map the first `size` bytes of a file until the result is no longer used; the file may be closed at once.

    Raises:
        OSError: if the process has too little memory, or too many mappings.
    """
    address = _libc().mmap(None, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, file, 0)
    if address == _MAP_FAILED:
        raise _last_error()
    memory = (ctypes.c_char * size).from_address(address)
    weakref.finalize(memory, _libc().munmap, address, size).atexit = False
    return memory
