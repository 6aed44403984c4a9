from __future__ import annotations

import errno
import fcntl
import os

import pytest

from quorate.core.locks import lock_file


def test_a_lock_excludes_others_until_it_is_released(tmp_path):
    with lock_file(tmp_path / "lock"):
        with pytest.raises(BlockingIOError), lock_file(tmp_path / "lock", wait=False):
            pass
        with pytest.raises(BlockingIOError), lock_file(tmp_path / "lock", shared=True, wait=False):
            pass
    with lock_file(tmp_path / "lock", shared=True), lock_file(tmp_path / "lock", shared=True, wait=False):
        pass


@pytest.fixture(params=[errno.ENOLCK, errno.EOPNOTSUPP])
def without_locks(request, monkeypatch, tmp_path):
    """A folder whose file system has no locks; the temporary folder has."""
    folder, flock = tmp_path / "network", fcntl.flock
    folder.mkdir()

    def refuse(file, how):
        descriptor = file if isinstance(file, int) else file.fileno()
        if os.readlink(f"/proc/self/fd/{descriptor}").startswith(str(folder)):
            raise OSError(request.param, os.strerror(request.param))
        flock(file, how)

    monkeypatch.setattr(fcntl, "flock", refuse)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    return folder


def test_without_locks_processes_of_one_machine_exclude_each_other(without_locks, recwarn):
    with lock_file(without_locks / "lock", wait=False):
        with pytest.raises(BlockingIOError), lock_file(without_locks / "lock", wait=False):
            pass
        with lock_file(without_locks / "other", wait=False):
            pass
    with lock_file(without_locks / "lock", wait=False):
        pass
    assert "has no locks: don't use this folder on two machines at once" in str(recwarn[0].message)


@pytest.mark.parametrize("shared", [True, False])
def test_a_file_is_open_for_reading_and_writing_as_nfs_requires(monkeypatch, tmp_path, shared):
    flock = fcntl.flock

    def as_nfs(file, how):
        mode = fcntl.fcntl(file, fcntl.F_GETFL) & os.O_ACCMODE
        if mode not in (os.O_RDWR, os.O_RDONLY if how & fcntl.LOCK_SH else os.O_WRONLY):
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        assert mode == os.O_RDWR
        flock(file, how)

    monkeypatch.setattr(fcntl, "flock", as_nfs)
    with lock_file(tmp_path / "lock", shared=shared):
        assert (tmp_path / "lock").exists()


def test_other_errors_are_not_taken_for_missing_locks(monkeypatch, tmp_path):
    def fail(file, how):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(fcntl, "flock", fail)
    with pytest.raises(OSError, match="Input/output error"), lock_file(tmp_path / "lock"):
        pass
