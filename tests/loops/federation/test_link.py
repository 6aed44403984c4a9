"""A worker's connection, with a stand-in for gRPC's channel."""

from __future__ import annotations

import asyncio
import queue
import time
from contextlib import closing, nullcontext
from types import SimpleNamespace

import pytest

from quorate.core.errors import RunError
from quorate.engines.grpc import protocol, reconnection
from quorate.engines.grpc.connection import ServerUnreachable
from quorate.engines.processes.coroutines import drive
from quorate.loops.federation import session, wire
from quorate.loops.federation.member import link
from quorate.loops.federation.member.model_parts import ModelParts
from quorate.loops.federation.setup import Settings
from quorate.network.frames import frame, unframe
from quorate.programs.rounds.messages import Farewell, Hello, Pace, Packet, Result, Update, Upload, WantsModel, Welcome
from tests.loops.federation.scripts import create_plain

PACE = Pace(period=1, fragments=2)


class Call:
    """One stream; the test plays the server."""

    def __init__(self):
        self._written = queue.Queue()
        self._answers = queue.Queue()

    async def write(self, data):
        self._written.put(unframe(data, (protocol.Hello, wire.Joining, wire.Head, wire.Alive))[0])

    async def read(self):
        while self._answers.empty():
            await asyncio.sleep(0.001)
        answer = self._answers.get()
        if answer is None:
            raise ServerUnreachable("broken")
        return answer

    def take(self):
        return self._written.get(timeout=20)

    def admit(self):
        """Return the worker's hello."""
        self.take()
        self.answer(wire.Admitted(federation="test", run=wire.RunClaim(name="run", folder="id"), session=1))
        return self.take().hello

    def answer(self, message):
        self._answers.put(message and frame(message))

    def send(self, header):
        for each in wire.iterate_frames(Packet(header)):
            self._answers.put(each)


@pytest.fixture
def calls(monkeypatch):
    """Return the queue of the streams that a link opens."""
    opened = queue.Queue()

    def open_stream(*_):
        call = Call()
        opened.put(call)
        return nullcontext(call)

    monkeypatch.setattr(link, "open_relayed_stream", open_stream)
    monkeypatch.setattr(link, "TIMEOUTS", wire.TIMEOUTS.model_copy(update={"reconnect": 0.001, "keepalive": 1000.0}))
    monkeypatch.setattr(reconnection, "while_renewing", lambda coroutine, *_: coroutine)
    return opened


def connect(timeout=60.0):
    model, optimizer = create_plain()
    setup = ModelParts(model, [optimizer], Settings()).setup
    identity = SimpleNamespace(name="anna", number=0, addresses=["127.0.0.1:1"])
    return closing(link.GrpcLink(link.Invitation(identity, False), setup, Hello(process=7), timeout, lambda _: None))


def receive(own):
    return drive(own.receive(20.0)).packet.header


def welcome(call, own, version=0):
    call.send(Welcome(training=5, version=version, step=version, pace=PACE, checksum=1))
    assert receive(own).kind == "welcome"


def make_update(sequence):
    return Packet(Update(sequence=sequence, version=0, step=1))


def test_a_new_connection_tells_what_has_arrived_and_carries_no_update_of_the_old_one(calls):
    with connect() as own:
        old = calls.get(timeout=20)
        assert old.admit() == Hello(process=7)
        welcome(old, own)
        own.note_welcome()
        old.send(Result(version=1, step=3, pace=PACE, checksum=9))
        old.answer(None)
        new = calls.get(timeout=20)
        assert new.admit() == Hello(process=7, training=5, version=1, step=3, pace=PACE, checksum=9)
        new.send(WantsModel())
        assert [receive(own).kind for _ in range(2)] == ["result", "wants model"]
        own.send(make_update(1))
        own.send(Packet(Upload()))
        welcome(new, own, 1)
        own.send(make_update(2))  # the welcome still waits for its turn
        own.note_welcome()
        own.send(make_update(3))
        assert new.take().header["kind"] == "upload"
        assert new.take().header["sequence"] == 3


def test_a_worker_connects_again_unless_it_is_refused_for_good_and_gets_what_has_arrived_first(calls):
    with connect() as own:
        calls.get(timeout=20).answer(wire.Rejected(why="silent", is_final=False))
        call = calls.get(timeout=20)
        call.admit()
        call.send(WantsModel())
        call.answer(wire.Rejected(why="revoked", is_final=True))
        own._thread.join(20)
        assert receive(own).kind == "wants model"
        with pytest.raises(RunError, match="refuses `anna`: revoked"):
            drive(own.receive(0.0))


@pytest.mark.integration
def test_the_timeout_counts_from_the_end_of_the_last_connection(calls):
    with connect(timeout=0.3) as own:
        call = calls.get(timeout=20)
        call.admit()
        time.sleep(0.35)
        broken = time.monotonic()
        call.answer(None)
        while own._thread.is_alive() and time.monotonic() < broken + 20:
            if not calls.empty():
                calls.get().answer(None)
            time.sleep(0.005)
        assert time.monotonic() >= broken + 0.3
        with pytest.raises(RunError, match="has been unreachable"):
            receive(own)


def test_an_idle_worker_sends_heartbeats(calls, monkeypatch):
    monkeypatch.setattr(link, "TIMEOUTS", wire.TIMEOUTS.model_copy(update={"keepalive": 0.01}))
    with connect():
        call = calls.get(timeout=20)
        call.admit()
        assert [type(call.take()) for _ in range(2)] == [wire.Alive] * 2


def test_a_worker_with_the_last_model_says_so_before_it_closes_and_does_not_return(calls):
    with connect() as own:
        call = calls.get(timeout=20)
        call.admit()
        welcome(call, own)
        own.note_welcome()
        own.send(Packet(Farewell()))
        assert call.take().header["kind"] == "farewell"
        call.answer(None)
    assert calls.empty()


def test_a_session_continues_on_the_next_stream_and_a_stop_is_remembered(calls):
    claim = wire.RunClaim(name="run", folder="id")
    with connect() as own:
        old = calls.get(timeout=20)
        old.answer(wire.Admitted(federation="test", run=claim, session=4))
        welcome(old, own)
        own.note_welcome()
        for sequence in (1, 2):
            own.send(make_update(sequence))
        assert [old.take() for _ in range(4)][-1].header["sequence"] == 2
        old.answer(None)
        new = calls.get(timeout=20)
        _, joining = new.take(), new.take()
        assert (joining.run, joining.session, joining.position) == (claim, 4, (1, None))
        new.answer(wire.Admitted(federation="test", run=claim, session=4, position=(1, None)))
        assert new.take().header["sequence"] == 2
        new.answer(wire.Stopping())
        last = calls.get(timeout=20)
        assert [last.take(), last.take()][1].run.is_stopped
        assert not own.wait_for_release(20)


def test_a_worker_leaves_a_stream_on_which_the_server_is_silent(calls, monkeypatch):
    for module in (link, session):
        monkeypatch.setattr(module, "TIMEOUTS", link.TIMEOUTS.model_copy(update={"keepalive": 0.01, "stall": 100}))
    monkeypatch.setattr(link, "_TICK", 0.01)
    with connect():
        calls.get(timeout=20).admit()
        assert calls.get(timeout=20).admit().process == 7
