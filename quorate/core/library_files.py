"""Distinguish the files of Python, installed packages and Quorate from the user's own files."""

from __future__ import annotations

import functools
import os
import site
import sysconfig
from pathlib import Path

PACKAGE = Path(__file__).resolve().parent.parent
"""The folder of Quorate's own code."""


@functools.cache
def list_site_folders() -> tuple[str, ...]:
    """Return the folders into which packages are installed."""
    return tuple(sorted({os.path.realpath(each) for each in (*site.getsitepackages(), site.getusersitepackages())}))


@functools.cache
def _list_library_folders() -> tuple[str, ...]:
    """Return the real paths of Quorate, the standard library and site-packages, each ending in a separator."""
    folders = (str(PACKAGE), sysconfig.get_path("stdlib"), *list_site_folders())
    return tuple(os.path.realpath(each) + os.sep for each in folders)


@functools.lru_cache(maxsize=1 << 14)
def is_library_file(path: str) -> bool:
    """Return whether an absolute path belongs to Python, an installed package or Quorate."""
    return path.startswith(_list_library_folders()) or os.path.realpath(path).startswith(_list_library_folders())
