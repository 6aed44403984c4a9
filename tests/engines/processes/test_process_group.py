from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from torch.distributed import FileStore, HashStore

from quorate.core.errors import RunError
from quorate.core.torchrun import under_torchrun
from quorate.engines.interfaces import interface_towards
from quorate.engines.processes.process_group import _agree_on_attempt, group, join


def test_missing_variables_are_named_with_the_command_to_start(monkeypatch):
    for name in ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):
        monkeypatch.delenv(name, raising=False)
    assert not under_torchrun()
    with pytest.raises(RunError) as caught, group():
        pass
    assert str(caught.value) == (
        "this process was not started by torchrun: RANK, WORLD_SIZE, MASTER_ADDR, MASTER_PORT not set"
        "\nhint: torchrun --nproc-per-node 2 your_script.py"
    )


def test_the_interface_towards_an_address_is_found():
    assert interface_towards("127.0.0.1") == "lo"


def test_a_host_that_does_not_exist_has_no_interface(monkeypatch):
    class Unresolvable(socket.socket):
        def connect(self, address):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "socket", Unresolvable)
    assert interface_towards("nowhere") is None


@pytest.mark.integration
def test_missing_ranks_of_a_process_group_are_named():
    with pytest.raises(RunError) as error:
        join(0, 3, HashStore(), "127.0.0.1", "cpu", 1.0)
    assert not dist.is_initialized()
    assert "could not join the process group of 3: ranks [1, 2] did not join [" in error.value.problem
    assert error.value.hint == "set GLOO_SOCKET_IFNAME to the interface that the machines share"


def test_a_missing_gpu_is_reported(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(RunError, match="GPUs are requested, but torch finds none on this machine"):
        join(0, 1, HashStore(), "127.0.0.1", "cuda", 1.0)


@pytest.mark.integration
def test_processes_agree_on_an_attempt_though_one_has_restarted_more_often(tmp_path):
    store = FileStore(str(tmp_path / "store"), 3)

    def start(ranks):
        with ThreadPoolExecutor(3) as pool:
            return list(pool.map(lambda rank: _agree_on_attempt(store, rank, 3, 20.0), ranks))

    first, again = start((0, 1, 2)), start((2, 0, 1))
    assert len(set(first)) == len(set(again)) == 1
    assert first != again
    with pytest.raises(RunError, match=r"rank 0: not all 3 processes have started within 0\.1 seconds"):
        _agree_on_attempt(store, 0, 3, 0.1)


def test_processes_that_never_start_are_named():
    with pytest.raises(RunError, match=r"within 0\.1 seconds: no sign of rank 0, 2$"):
        _agree_on_attempt(HashStore(), 1, 3, 0.1)
