from __future__ import annotations

import json
import random
import socket
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, repeat
from types import SimpleNamespace

import pytest
from torch.distributed import HashStore

from quorate.engines import interfaces
from quorate.engines.processes import detours, socket_mesh
from quorate.engines.processes.socket_mesh import SocketMesh


@pytest.fixture
def pool(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    with ThreadPoolExecutor(8) as threads:
        yield threads


@pytest.fixture
def create():
    made = []

    def create_meshes(size, timeout=20.0):
        store = HashStore()
        made.extend(SocketMesh(store, rank, size, timeout) for rank in range(size))
        return store, made[-size:]

    yield create_meshes
    for each in made:
        each.close()


def swap(mesh, leaving, sizes):
    coming = [bytearray(each) for each in sizes]
    mesh.swap([memoryview(each) for each in leaving], [memoryview(each) for each in coming])
    return coming


@pytest.mark.integration
def test_each_rank_gets_its_bytes_in_rounds_of_any_size(pool, create):
    _, meshes = create(4)
    list(pool.map(SocketMesh.connect, meshes))
    draw = random.Random(0)
    lengths = [0, 1, 700, 6_000_000]  # the last one exceeds the kernel's buffers
    rounds = [[[draw.randbytes(draw.choice(lengths)) for _ in meshes] for _ in meshes] for _ in range(3)]

    def run(rank):
        for messages in rounds:
            expected = [each[rank] for each in messages]
            found = swap(meshes[rank], messages[rank], map(len, expected))
            del found[rank], expected[rank]
            assert found == expected

    list(pool.map(run, range(4)))


def test_stray_connections_hold_up_no_rank(pool, create):
    store, meshes = create(2)
    first = pool.submit(meshes[0].connect)
    host, port, _ = json.loads(store.get("addresses").decode().partition(" ")[2])
    with socket.create_connection((host, port)), socket.create_connection((host, port)) as wrong:
        wrong.sendall(bytes(11) + b"\x01")
        meshes[1].connect()
        first.result()
    found = list(pool.map(swap, meshes, [[b"", b"a"], [b"b", b""]], [[0, 1], [1, 0]]))
    assert found == [[b"", b"b"], [b"a", b""]]


@pytest.mark.parametrize(
    ("leave", "error"), [("close", ConnectionError), ("abort", ConnectionError), ("", TimeoutError)]
)
def test_a_rank_that_leaves_or_is_silent_fails_the_call(pool, create, leave, error):
    _, meshes = create(2)
    list(pool.map(SocketMesh.connect, meshes))
    if leave:
        getattr(meshes[1], leave)()
    else:
        meshes[0]._timeout = 0.05
    with pytest.raises(error):
        swap(meshes[0], [b"", b""], [0, 5])


def test_a_rank_that_never_connects_is_counted(pool, create):
    _, meshes = create(3, timeout=0.05)
    with pytest.raises(TimeoutError, match="only 1 of 3 ranks"):
        meshes[0].connect()


def test_a_timeout_of_a_year_works(pool, create):
    _, meshes = create(2, timeout=3e7)
    list(pool.map(SocketMesh.connect, meshes))
    assert list(pool.map(swap, meshes, [[b"", b"a"], [b"b", b""]], [[0, 1], [1, 0]])) == [[b"", b"b"], [b"a", b""]]


def test_a_refused_connection_names_the_address(pool, create, monkeypatch):
    store, meshes = create(2)
    store.append("addresses", '0 ["127.0.0.1", 0, "00"]\n')
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        monkeypatch.setattr(socket_mesh, "_find_route", lambda *_: deaf.getsockname())
        with pytest.raises(ConnectionError, match=r"can't connect to 127\.0\.0\.1, port 0: Connection refused"):
            meshes[1].connect()


def test_abort_ends_the_wait_for_a_connection(pool, create):
    store, meshes = create(2)
    store.append("addresses", '1 ["127.0.0.1", 65536, "00"]\n')  # the greater rank, which never connects
    meshes[0].abort()
    with pytest.raises(TimeoutError, match="has no connection with the ranks 1"):
        meshes[0].connect()


def test_an_interface_with_only_ipv6_gives_its_global_address(monkeypatch):
    lines = f"fe80{1:028x} 02 40 20 80 eth0\n20010db8{7:024x} 03 40 00 80 eth1\n20010db8{5:024x} 02 40 00 80 eth0\n"
    monkeypatch.setattr(interfaces.Path, "read_text", lambda _: lines)
    assert interfaces._find_ipv6_address("eth0") == "2001:db8::5"
    assert interfaces._find_ipv6_address("eth2") is None


def test_an_unreachable_machine_is_reached_through_the_relay(monkeypatch):
    monkeypatch.setenv(detours.VARIABLE, json.dumps({"unreachable": ["10.0.0.2"], "relay": 7, "token": "secret"}))
    tunnels = {(("127.0.0.1", 7), "secret", ("10.0.0.2", 80)): 4000}
    monkeypatch.setattr(detours, "open_tunnel", lambda *arguments: tunnels[arguments])
    assert detours._find_route("10.0.0.2", 80) == ("127.0.0.1", 4000)
    assert detours._find_route("10.0.0.3", 80) == ("10.0.0.3", 80)


def test_only_received_messages_count_as_arrivals(create, monkeypatch):
    _, (mesh, *others) = create(3)
    for rank, other in enumerate(others, 1):
        mesh.peers[rank], other.peers[0] = socket.socketpair()
    for seconds in (3.0, 0.5):
        times = chain([100.0], repeat(100 + seconds))
        monkeypatch.setattr(socket_mesh, "time", SimpleNamespace(monotonic=times.__next__))
        others[1].peers[0].sendall(b"abc")
        swap(mesh, [b"", b"sent", b""], [0, 0, 3])
        assert mesh.arrivals == [0, 0, seconds]
