"""Simulations and federations on Linux without what macOS lacks; PyTorch and gRPC remain those for Linux."""

import builtins
import ctypes
import errno
import fcntl
import io
import mmap
import os
import socket
import sys
from contextlib import nullcontext

import pytest
import torch

from quorate.core import files
from quorate.core.global_generators import seed_temporarily
from quorate.sites.site.processes import Processes
from tests.engines.federation_lab import create_identities
from tests.runs.device_runs import FEDERATED, SYNCHRONOUS, federate, make_recipe, simulate

_MISSING = {
    os: "fdatasync memfd_create sched_getaffinity sched_setaffinity posix_fadvise posix_fallocate pipe2 pidfd_open"
    " eventfd getrandom copy_file_range splice O_DIRECT O_TMPFILE O_PATH O_NOATIME",
    socket: "SO_PEERCRED TCP_INFO TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_CORK TCP_QUICKACK",
    mmap: "MAP_POPULATE MADV_HUGEPAGE MADV_DONTFORK MADV_REMOVE",
}
_FULL_SYNC = 51  # the number of `F_FULLFSYNC` on macOS


@pytest.fixture
def full_syncs(monkeypatch):
    """Make this process look like one on macOS, and return the files that it has flushed to the disk."""
    found, control = [], fcntl.fcntl

    def without_linux_files(call):
        def guarded(path, *args, **kwargs):
            if str(path).startswith(("/proc/", "/sys/", "/dev/shm")):
                raise FileNotFoundError(errno.ENOENT, "no such file on macOS", str(path))
            return call(path, *args, **kwargs)

        return guarded

    def load_library(name, *args, library=ctypes.CDLL, **kwargs):
        return library(name, *args, **kwargs) if name and "libc." not in str(name) else object()  # no `prctl`

    for module, names in _MISSING.items():
        for name in names.split():
            monkeypatch.delattr(module, name, raising=False)
    for module, name in (
        (builtins, "open"),
        (io, "open"),
        *((os, each) for each in ("open", "stat", "listdir", "readlink")),
    ):
        monkeypatch.setattr(module, name, without_linux_files(getattr(module, name)))
    monkeypatch.setattr(os, "process_cpu_count", os.cpu_count)  # as `os` defines it without `sched_getaffinity`
    monkeypatch.setattr(os, "fork", lambda: pytest.fail("forking is not safe on macOS"))
    monkeypatch.setattr(ctypes, "CDLL", load_library)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", _FULL_SYNC, raising=False)
    monkeypatch.setattr(
        fcntl,
        "fcntl",
        lambda file, what, *more: found.append(file) if what == _FULL_SYNC else control(file, what, *more),
    )
    monkeypatch.setattr(sys, "platform", "darwin")
    return found


@pytest.mark.integration
def test_a_mac_simulates_and_is_the_server_and_a_site_of_a_federation(request, tmp_path):
    recipe = make_recipe(tmp_path, algorithm={"name": "scaffold"}, **FEDERATED)  # whose clients store a state
    expected, _ = simulate(recipe, tmp_path / "linux")
    flushed = request.getfixturevalue("full_syncs")
    simulate(make_recipe(tmp_path, program=SYNCHRONOUS), tmp_path / "steps")
    torch.testing.assert_close(simulate(recipe, tmp_path / "mac")[0], expected, rtol=0, atol=0)
    flushed.clear()
    found, _ = federate(recipe, tmp_path, create_identities(tmp_path, 2))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert flushed


def test_a_site_on_a_mac_does_not_fork(full_syncs):
    assert Processes()._context.get_start_method() == "spawn"


@pytest.mark.parametrize("number", [errno.ENOTSUP, errno.EIO])
def test_only_a_file_system_without_full_syncs_gets_a_plain_one(full_syncs, monkeypatch, number):
    def fail(*_):
        raise OSError(number, "failed")

    plain = []
    monkeypatch.setattr(fcntl, "fcntl", fail)
    monkeypatch.setattr(os, "fsync", plain.append)
    with pytest.raises(OSError, match="failed") if number == errno.EIO else nullcontext():
        files.sync_descriptor(7, data_only=True)
    assert plain == ([] if number == errno.EIO else [7])


def test_the_generator_of_apples_gpu_is_seeded_and_restored(monkeypatch):
    generator = torch.Generator().manual_seed(1)
    for name, method in (("get_rng_state", "get_state"), ("set_rng_state", "set_state"), ("manual_seed",) * 2):
        monkeypatch.setattr(torch.mps, name, getattr(generator, method))
    with seed_temporarily(5, "mps") as drawn:
        assert (generator.initial_seed(), drawn()) == (5, False)
        torch.rand(1, generator=generator)
        assert drawn()
    assert generator.initial_seed() == 1
