from __future__ import annotations

import json
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import local
from types import SimpleNamespace

import pytest
from torch.distributed import HashStore

from quorate.core.errors import RunError
from quorate.engines.hosts.relay import VARIABLE, open_tunnel
from quorate.engines.processes import closed_ranks

pytestmark = pytest.mark.integration

HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3", "127.0.0.4")


class Environment(dict):
    """The environment variables of the calling thread's machine."""

    def __init__(self, machine):
        self._machine = machine

    def __setitem__(self, name, value):
        assert name == VARIABLE
        self._machine.routes = json.loads(value)

    def pop(self, name):
        pass


@pytest.fixture
def connect(monkeypatch):
    """Return a function that opens the tunnels of machines, which are threads with loopback addresses of their own."""
    machine = local()
    monkeypatch.setattr(closed_ranks, "find_interface", lambda *_: "eth0")
    monkeypatch.setattr(closed_ranks, "interface_address", lambda _: machine.host)
    monkeypatch.setattr(closed_ranks, "identify_network", lambda: str(machine.rank))
    monkeypatch.setattr(closed_ranks, "os", SimpleNamespace(environ=Environment(machine)))
    with ExitStack() as stack:

        def connect(closed, hosts=HOSTS):
            store = HashStore()

            def work(rank):
                machine.rank, machine.host = rank, hosts[rank]
                closed_ranks._open_tunnels(stack, closed, rank, len(hosts), store, hosts[0], 60.0)
                return machine.routes

            with ThreadPoolExecutor(len(hosts)) as threads:
                return list(threads.map(work, range(len(hosts))))

        yield connect


@pytest.mark.parametrize("source", [0, 1, 3], ids=["rank 0", "an open rank", "a closed rank"])
def test_a_closed_rank_is_reached_again_and_again(connect, source):
    routes = connect({2, 3})[source]
    assert HOSTS[2] in routes["unreachable"]
    with socket.create_server((HOSTS[2], 0)) as server:
        port = open_tunnel(("127.0.0.1", routes["relay"]), routes["token"], server.getsockname())
        for _ in range(3):
            sent = os.urandom(1000)
            with socket.create_connection(("127.0.0.1", port)) as mine, server.accept()[0] as theirs:
                mine.sendall(sent)
                theirs.sendall(theirs.recv(len(sent), socket.MSG_WAITALL))
                assert mine.recv(len(sent), socket.MSG_WAITALL) == sent


def test_a_rank_that_is_unreachable_but_not_listed_is_named(connect, monkeypatch):
    dial = socket.create_connection

    def behind_a_firewall(address, timeout):
        if address[0] == HOSTS[1]:
            raise TimeoutError
        return dial(address, timeout)

    monkeypatch.setattr(socket, "create_connection", behind_a_firewall)
    with pytest.raises(RunError, match="add 1 to `closed`"):
        connect({2})


def test_two_machines_with_one_address_are_refused(connect):
    with pytest.raises(RunError, match=r"ranks 1 and 2 are on different machines, but both have the address"):
        connect({1, 2}, (HOSTS[0], HOSTS[1], HOSTS[1]))


def test_a_spare_connection_that_arrives_while_the_relay_closes_is_closed():
    switchboard = closed_ranks._Switchboard(socket.create_server((HOSTS[0], 0)), "token", [HOSTS[2]], 1.0)
    mine, theirs = socket.socketpair()
    with theirs:
        theirs.sendall(json.dumps(["token", HOSTS[2]]).encode() + b"\n")
        switchboard.close()
        with mine:
            switchboard._keep_spare(mine)
        theirs.settimeout(5)
        assert theirs.recv(1) == b""
