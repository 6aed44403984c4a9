"""Queues between ranks, over pairs of sockets. No result depends on when a thread moves the bytes."""

import socket
import threading
from contextlib import ExitStack, closing

import pytest

from quorate.engines.processes.peer_queues import PeerQueues
from quorate.engines.processes.socket_mesh import SocketMesh


@pytest.fixture
def create():
    """A function that returns the queues of one of three ranks, given its sockets by rank."""
    with ExitStack() as stack:

        def create_queues(rank, peers, timeout=20.0, connect=lambda: None):
            mesh = SocketMesh(None, rank, 3, timeout)
            mesh.peers = peers
            mesh.connect = connect
            for each in peers.values():
                each.setblocking(False)
            return stack.enter_context(closing(PeerQueues(mesh, 3, timeout)))

        yield create_queues


@pytest.fixture
def ranks(create):
    """Ranks 1 and 2 are connected to rank 0."""
    to_1, of_1 = socket.socketpair()
    to_2, of_2 = socket.socketpair()
    return create(0, {1: to_1, 2: to_2}), create(1, {0: of_1}), create(2, {0: of_2}, timeout=float("inf"))


class Replay:
    """A connection that delivers what it has been sent once it has a number of messages, three bytes at a time."""

    def __init__(self, count):
        self.count = count
        self.sent = bytearray()
        self.is_filled = threading.Event()
        self.is_drained = threading.Event()

    def sendall(self, data):
        self.sent += data
        self.count -= 1
        if not self.count:
            self.is_filled.set()

    def recv_into(self, buffer, length, flags):
        self.is_filled.wait()
        piece = self.sent[: min(length, 3)]
        del self.sent[: len(piece)]
        buffer[: len(piece)] = piece
        if not piece:
            self.is_drained.set()
        return len(piece)

    def setblocking(self, flag):
        pass

    def close(self, *_):
        self.is_filled.set()

    shutdown = close


def test_each_ranks_messages_arrive_whole_and_in_order(ranks):
    messages = [b"first", b"", bytes(range(256)) * 4000, b"last"]  # one exceeds the kernel's buffer
    for each in messages:
        ranks[1].send(0, each)
    ranks[2].send(0, b"question")
    assert ranks[0].receive(2) == b"question"
    assert [ranks[0].receive(1) for _ in messages] == messages

    ranks[0].send(2, b"answer")
    assert ranks[2].receive(0) == b"answer"


def test_each_new_series_drops_the_earlier_messages(ranks):
    for _ in range(2):
        ranks[1].send(0, b"old")
        ranks[1].begin_series()
        ranks[1].send(0, b"new")
        ranks[0].begin_series()
        assert ranks[0].receive(1) == b"new"


def test_messages_of_the_next_series_wait_for_it_even_after_their_sender_has_left(create):
    link = Replay(count=2)
    outlet = Replay(count=0)
    outlet.sendall = link.sendall
    sender = create(0, {1: outlet})
    receiver = create(1, {0: link})
    sender.begin_series()
    sender.send(1, b"early message")
    sender.send(1, b"second")
    assert link.is_drained.wait(60)
    assert not receiver.has_message(0)

    receiver.begin_series()
    assert [receiver.has_message(rank) for rank in range(3)] == [True, False, False]
    assert [receiver.receive(0), receiver.receive(0)] == [b"early message", b"second"]
    assert not receiver.has_message(0)


def test_an_abort_fails_the_waits_on_both_sides_but_not_those_for_other_ranks(ranks):
    ranks[1].abort()
    for own, other in ((0, 1), (1, 0)):
        with pytest.raises(RuntimeError, match="closed its connection"):
            ranks[own].receive(other)
    ranks[2].send(0, b"still here")
    assert ranks[0].receive(2) == b"still here"


def test_a_silent_rank_is_named(create):
    with pytest.raises(RuntimeError, match="rank 2 has sent nothing for 0 s"):
        create(0, {}, timeout=0).receive(2)


@pytest.mark.parametrize("error", [TimeoutError, RuntimeError])
def test_a_failure_to_connect_fails_the_wait_for_each_rank(create, error):
    def connect():
        raise error("nobody listens")

    queues = create(1, {}, connect=connect)
    for rank in (0, 2):
        with pytest.raises(RuntimeError, match="nobody listens"):
            queues.receive(rank)


def test_closing_ends_the_threads_and_the_connections(create):
    before = set(threading.enumerate())
    own, other = socket.socketpair()
    with other:
        queues = create(0, {1: own})
        queues.send(1, b"hello")
        assert other.recv(1)
        queues.close()
        assert set(threading.enumerate()) <= before
        assert own.fileno() == -1
