"""A link's identities, sessions and deadlines. Its event loop runs in virtual time, whenever the test waits."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from quorate.core.errors import RunError
from quorate.engines.grpc import protocol, reconnection
from quorate.engines.grpc.connection import ServerUnreachable
from quorate.engines.processes.coroutines import drive
from quorate.loops.federation import wire
from quorate.loops.federation.member import link
from quorate.network.frames import frame, unframe
from quorate.network.identity.credentials import ClientIdentity
from quorate.programs.rounds.messages import Farewell, Hello, Packet, Question, Reply, WantsModel
from tests.loops.federation.server.stand_ins import JumpingSelector, make_setup
from tests.loops.federation.worker.stand_ins import make_state

CLAIM = wire.RunClaim(name="run", folder="id")
ANSWER_SECONDS = 20  # longer than a session may be silent


class VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self):
        self.now = 0.0
        super().__init__(JumpingSelector(self))

    def time(self):
        return self.now

    async def run_in_executor(self, executor, function):
        await asyncio.sleep(ANSWER_SECONDS)
        return function()


class Stream:
    def __init__(self):
        self.written = []
        self.frames = []
        self.answers = asyncio.Queue()

    async def write(self, data):
        self.frames.append(data)
        message, _ = unframe(data, (protocol.Hello, wire.Joining, wire.Enrolment, wire.Head, wire.Alive))
        if not isinstance(message, protocol.Hello | wire.Alive):
            self.written.append(message)

    async def read(self):
        answer = await self.answers.get()
        if answer is None:
            raise ServerUnreachable("broken")
        return answer


class Server(nullcontext):
    """Plays the server, and stands for the link's thread and condition."""

    def __init__(self):
        super().__init__()
        self.loop = VirtualLoop()
        self.streams = []
        self.lines = []
        self.idle_times = []
        self.notify_all = lambda: None

    def start(self, coroutine):
        self.task = self.loop.create_task(coroutine)

    def join(self, seconds):
        self.loop.run_until_complete(asyncio.wait([self.task], timeout=seconds))

    def wait(self, seconds=0.01):
        self.loop.run_until_complete(asyncio.sleep(seconds))
        assert self.loop.time() < 200

    def wait_for(self, condition, seconds):
        if not condition():
            self.wait(seconds)
        return condition()

    def open_stream(self, identity, *_):
        self.streams.append(Stream())
        return nullcontext(self.streams[-1])

    def connect(self, is_shared=False, run=None, timeout=100.0, responder=None, settings=(), **hello):
        identity = ClientIdentity(b"key", b"certificate", b"ca", "anna", 3, ("127.0.0.1:1",), "test")
        self.link = link.GrpcLink(
            link.Invitation(identity, is_shared, run),
            make_setup(**dict(settings)),
            Hello(process=7, **hello),
            timeout,
            self.lines.append,
            lambda: self.idle_times.append(self.loop.time()),
            responder,
        )
        self.wait()
        return self.link

    @property
    def last(self):
        """The worker's last message."""
        self.wait()
        return self.streams[-1].written[-1]

    def send_frames(self, frames):
        for each in frames:
            self.streams[-1].answers.put_nowait(each)
        self.wait()

    def answer(self, message):
        self.send_frames([frame(message)])

    def cut(self):
        self.send_frames([None])

    def admit(self, run=CLAIM, session=1, **fields):
        self.answer(wire.Admitted(federation="test", run=run, session=session, **fields))

    def enrol(self, number):
        self.answer(wire.Enrolled(number=number, name=f"fleet-{number}", certificate="signed"))

    def welcome(self):
        """Return the number with which the worker trains."""
        self.send_frames(wire.iterate_frames(Packet(make_state())))
        drive(self.link.receive(None))
        return self.link.note_welcome()


@pytest.fixture
def server(monkeypatch):
    server = Server()
    threading = SimpleNamespace(
        Condition=lambda: server, Thread=lambda target, **_: SimpleNamespace(start=target, join=server.join)
    )
    monkeypatch.setattr(link, "threading", threading)
    monkeypatch.setattr(link, "open_relayed_stream", server.open_stream)
    monkeypatch.setattr(link, "_POLL", 5.0)
    monkeypatch.setattr(link.x509, "request", lambda: SimpleNamespace(key=b"own key", certificate=b"request"))
    monkeypatch.setattr(asyncio, "run", server.start)
    monkeypatch.setattr(reconnection, "while_renewing", lambda coroutine, *_: coroutine)
    monkeypatch.setattr(reconnection, "back_off", lambda *_: asyncio.sleep(0.001))
    for module in (link, reconnection):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=server.loop.time))
    yield server
    server.link.close()
    unfinished = asyncio.all_tasks(server.loop)
    server.loop.close()
    assert not unfinished


def test_a_worker_claims_the_given_run_and_then_the_one_that_has_admitted_it(server):
    own = server.connect(run="mine")
    setup = make_setup().model_dump(mode="json")
    assert server.last == wire.Joining(setup=setup, hello=Hello(process=7), run=wire.RunClaim(name="mine"))
    assert (own.wait_for_identity().name, own.is_connected) == ("anna", False)
    claim = wire.RunClaim(name="mine", folder="id")
    server.admit(run=claim, warning="has another rate")
    assert (own.is_connected, own.difference, server.welcome()) == (True, "has another rate", 4)
    assert server.lines[-1].endswith("as `anna`, for the run `mine`")
    server.cut()
    assert (own.is_connected, server.last.run) == (False, claim)
    server.answer(wire.Stopping())
    assert server.last.run == wire.RunClaim(name="mine", folder="id", is_stopped=True)


def test_a_worker_says_that_it_waits_for_the_others_until_the_run_begins(server):
    own = server.connect(settings={"workers": 5})
    server.admit()
    keep_alive = lambda: server.streams[-1].answers.put_nowait(frame(wire.Alive()))  # noqa: E731
    for seconds in (5, 10):
        server.loop.call_later(seconds, keep_alive)
    for each in wire.iterate_frames(Packet(make_state())):
        server.loop.call_later(12, server.streams[-1].answers.put_nowait, each)
    drive(own.receive(None))
    assert len([each for each in server.lines if "With `workers=5`" in each]) == 1


def test_a_shared_secret_gives_an_identity_whose_key_outlasts_a_new_number(server):
    own = server.connect(is_shared=True)
    assert server.last.request == "request"
    for number in (5, 8):
        server.enrol(number)
        expected = ClientIdentity(b"own key", b"signed", b"ca", f"fleet-{number}", number, ("127.0.0.1:1",), "test")
        assert (own.wait_for_identity(), server.last.number) == (expected, number)
    assert not server.lines
    server.admit()
    assert server.welcome() == 9


def test_a_server_that_keeps_renumbering_counts_as_unreachable(server):
    server.connect(is_shared=True)
    for number in (5, 6, 7):
        server.enrol(number)
    assert "has not kept this worker's place" in server.lines[0]


def test_a_worker_with_its_own_invitation_takes_no_other_identity(server):
    own = server.connect()
    server.enrol(5)
    assert own.wait_for_identity().number == 3


@pytest.mark.parametrize(
    ("passing", "final", "says"),
    [
        (wire.Rejected(why="busy", is_final=False), wire.Rejected(why="full", hint="ask", is_final=True), "ask"),
        (protocol.Refusal(why="busy", final=False), protocol.Refusal(why="other", final=True), "serves a recipe"),
    ],
)
def test_only_a_final_refusal_ends_the_wait_for_an_identity(server, passing, final, says):
    own = server.connect(is_shared=True)
    server.answer(passing)
    assert len(server.streams) == 2
    server.loop.call_later(2, lambda: server.streams[-1].answers.put_nowait(frame(final)))
    with pytest.raises(RunError, match=says):
        own.wait_for_identity()


@pytest.mark.parametrize(("timeout", "pause"), [(100.0, 0.5), (1.0, 0.25)])
def test_a_waiting_worker_shows_that_it_is_alive_until_it_is_interrupted(server, timeout, pause):
    own = server.connect(timeout=timeout)
    began = own.now()
    own.interrupt = Mock(side_effect=[None, None, InterruptedError])
    with pytest.raises(InterruptedError):
        drive(own.receive(None))
    assert server.idle_times == pytest.approx([began + pause, began + 2 * pause])


def test_a_silent_server_gets_three_heartbeats_in_a_session_and_a_minute_before_it(server):
    server.connect()
    server.admit()
    server.wait(7)
    server.answer(wire.Alive())
    for seconds, streams in [(14.75, 1), (0.5, 2), (59.5, 2), (0.5, 3)]:
        server.wait(seconds)
        assert len(server.streams) == streams


def test_the_responder_answers_questions_and_its_time_is_no_silence(server):
    responder = SimpleNamespace(
        introduce=lambda hello, worker: hello.model_copy(update={"samplers": worker}),
        answer=lambda question, _: Packet(Reply(number=question.number)),
    )
    own = server.connect(responder=responder)
    assert server.last.hello == Hello(process=7, samplers=4)
    server.admit()
    server.welcome()
    server.send_frames(wire.iterate_frames(Packet(Question(number=6, topic="sum"))))
    server.wait(ANSWER_SECONDS)
    assert server.last.header == {"kind": "reply", "number": 6}
    assert drive(own.receive(16)) is None
    assert len(server.streams) == 2


def test_an_auditor_gets_questions_itself_and_replies_without_a_welcome(server):
    own = server.connect(auditor="ab")
    server.admit()
    server.send_frames(wire.iterate_frames(Packet(Question(number=6, topic="audit"))))
    assert drive(own.receive(0)).packet.header.number == 6
    own.send(Packet(Reply(number=6)))
    assert server.last.header["kind"] == "reply"


def test_a_download_continues_on_the_next_stream(server):
    own = server.connect()
    server.admit(session=4)
    values = torch.arange(20_000.0)
    *first, rest = wire.iterate_frames(Packet(WantsModel(), {"model": (values,)}))
    server.send_frames(first)
    server.cut()
    assert (server.last.session, server.last.position) == (4, (0, 1 << 16))
    server.admit(session=4, position=(0, None))
    assert server.lines[-1].endswith("after 0.1 MB")
    server.send_frames([rest])
    assert drive(own.receive(0)).packet.tensors["model"][0].equal(values)


def test_a_session_that_cannot_continue_is_not_offered_again(server):
    server.connect()
    server.admit(session=4)
    server.cut()
    for streams in (3, 4):
        server.admit(session=4, position=(9, None))
        assert (len(server.streams), server.last.session) == (streams, 0)


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_farewell_ends_the_link_and_only_an_answer_releases_the_worker(server, is_answered):
    own = server.connect()
    server.admit()
    server.welcome()
    own.send(Packet(Farewell()))
    own.send(Packet(WantsModel()))
    server.loop.call_later(3, server.streams[-1].answers.put_nowait, frame(wire.Released()) if is_answered else None)
    assert not own.wait_for_release(2)
    assert own.wait_for_release(2) == is_answered
    assert (server.task.done(), len(server.streams)) == (True, 1)


def test_no_release_is_awaited_without_the_session_of_the_last_welcome(server):
    own = server.connect()
    server.admit()
    server.welcome()
    for event in (server.cut, server.admit):
        event()
        assert not own.wait_for_release(5)
    assert own.now() < 1


def test_a_stop_before_the_admission_is_waited_out(server):
    server.connect().send(Packet(WantsModel()))
    server.answer(wire.Stopping())
    assert "waits for `quorate resume`" in server.lines[0]
    assert (len(server.streams), server.last.run) == (2, None)


@pytest.mark.parametrize(
    "unreadable",
    [
        frame(wire.Head(header={"kind": "call", "step": 1, "later": 1}, tensors=())),
        frame(wire.Head(header={"kind": "later"}, tensors=())),
        frame(wire.Enrolment(request="", host="")),
    ],
)
def test_a_worker_gives_up_a_server_whose_messages_it_cannot_read(server, unreadable):
    own = server.connect()
    for _ in range(3):
        server.admit()
        server.welcome()
        server.send_frames([unreadable])
    with pytest.raises(RunError, match="can't read the server's messages"):
        drive(own.receive(None))
    assert len(server.streams) == 3
