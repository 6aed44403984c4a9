"""Advisory file locks, with a fallback for file systems that don't support them.

Some network file systems and container mounts refuse `flock`. Then a file in this machine's temporary folder is locked
instead, which excludes other processes on this machine, but not those on other machines.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from quorate.core.warning_kinds import Expense, issue_warning

_UNSUPPORTED = (errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOTSUP, errno.ENOSYS, errno.EINVAL)


@contextmanager
def lock_file(path: Path, *, shared: bool = False, wait: bool = True) -> Iterator[None]:
    """Hold a lock on a file, creating the file if needed; the lock is also released if the process ends.

    Args:
        shared: whether to take a shared lock instead of an exclusive one.
        wait: whether to block until the lock is available.

    Raises:
        BlockingIOError: if another process holds the lock, and `wait` is false.
    """
    how = (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | (0 if wait else fcntl.LOCK_NB)
    # NFS needs a file that is open for reading for a shared lock, and for writing for an exclusive one; see flock(2),
    # "NFS details", and `nfs4_proc_lock` of Linux, which returns EBADF otherwise.
    with path.open("a+") as file:
        try:
            fcntl.flock(file, how)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
            issue_warning(
                Expense(
                    f"the file system of `{path.parent}` has no locks: don't use this folder on two machines at once"
                ),
                stacklevel=3,
            )
        else:
            yield
            return
    substitute = os.open(_fallback_lock_path(path), os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(substitute, how)
        yield
    finally:
        os.close(substitute)


def _fallback_lock_path(path: Path) -> Path:
    """Return the local temporary file that is locked instead of `path` if its file system has no locks."""
    digest = hashlib.sha256(str(path.resolve()).encode()).hexdigest()[:32]
    return Path(tempfile.gettempdir()) / f"quorate-{os.getuid()}-{digest}.lock"
