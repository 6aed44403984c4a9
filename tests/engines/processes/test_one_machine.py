from __future__ import annotations

import os
import socket
import sys
from threading import Thread

import pytest
from torch.distributed import HashStore

from quorate.engines.processes import one_machine

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="shared memory needs Linux")


def connected(size: int, monkeypatch, machines: list[str]):
    """Return the sockets of ranks on some machines, each in a thread of its own."""
    store, found = HashStore(), {}
    monkeypatch.setattr(one_machine, "_machine_id", lambda: machines.pop())
    ranks = [
        Thread(target=lambda rank=rank: found.setdefault(rank, one_machine.connect(rank, size, store, 20.0)))
        for rank in range(size)
    ]
    for each in ranks:
        each.start()
    for each in ranks:
        each.join()
    return [found[rank] for rank in range(size)]


def test_ranks_on_one_machine_are_connected(monkeypatch):
    found = connected(3, monkeypatch, ["here"] * 3)
    for rank, peers in enumerate(found):
        for other, peer in peers.items():
            peer.sendall(bytes([rank, other]))
    for rank, peers in enumerate(found):
        assert {other: peer.recv(9) for other, peer in peers.items()} == {
            other: bytes([other, rank]) for other in range(3) if other != rank
        }
        for peer in peers.values():
            peer.close()


def test_ranks_on_several_machines_get_no_local_sockets(monkeypatch):
    assert connected(3, monkeypatch, ["here", "there", "here"]) == [None] * 3
    assert one_machine.connect(0, 1, HashStore(), 20.0) is None


def test_processes_of_one_network_are_on_one_machine():
    assert one_machine._machine_id() is not None
    assert one_machine._machine_id() == one_machine._machine_id()


def test_environment_variable_disables_local_sockets(monkeypatch):
    monkeypatch.setenv(one_machine.VARIABLE, "0")
    assert one_machine._machine_id() is None


def test_connection_without_the_token_is_closed(monkeypatch):
    exchange, strangers = one_machine._gather_rank_info, []

    def found(rank, size, store, own, timeout):
        if rank == 0:
            strangers.append(socket.socket(socket.AF_UNIX))
            strangers[0].connect(f"\0{own['address']}")
            strangers[0].sendall(bytes([1]) + bytes(16))
        return exchange(rank, size, store, own, timeout)

    monkeypatch.setattr(one_machine, "_gather_rank_info", found)
    first, second = connected(2, monkeypatch, ["here"] * 2)
    assert strangers[0].recv(1) == b""
    first[1].sendall(b"x")
    assert second[0].recv(9) == b"x"
    for each in (strangers[0], first[1], second[0]):
        each.close()


def test_if_one_rank_has_no_shared_memory_all_use_gloo_and_it_is_said_once(monkeypatch, capsys):
    allowed = [True, False, True] * 2

    def create_file():
        if not allowed.pop():
            raise PermissionError(1, "Operation not permitted")
        return os.open(os.devnull, os.O_RDONLY)

    monkeypatch.setattr(one_machine, "create_file", create_file)
    one_machine._report_fallback.cache_clear()
    assert connected(3, monkeypatch, ["here"] * 3) == [None] * 3
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("all-reduces use gloo")
    assert "Operation not permitted" in line


def test_too_many_processes_use_gloo_and_it_is_said_once(monkeypatch, capsys):
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "17")
    one_machine._report_fallback.cache_clear()
    assert [one_machine.connect(rank, 17, HashStore(), 20.0) for rank in (0, 1, 0)] == [None] * 3
    assert capsys.readouterr().err.count("at most 16 processes, and there are 17") == 1
