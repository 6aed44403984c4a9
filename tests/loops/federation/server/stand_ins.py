"""A virtual clock with its event loop, a tiny run, and a stand-in for gRPC's streams."""

from __future__ import annotations

import asyncio
import selectors
from types import SimpleNamespace

import grpc
import torch

from quorate.engines.grpc import protocol
from quorate.loops.federation import wire
from quorate.loops.federation.greeting import make_greeting
from quorate.loops.federation.server.storage import Saved
from quorate.loops.federation.setup import Settings, Setup
from quorate.network.frames import frame, unframe
from quorate.network.identity.credentials import AccessDenied
from quorate.programs.rounds.messages import Hello, Pace, Packet, Schedule
from quorate.programs.rounds.record import Record

AUDITOR = {"name": "carl", "key": "ab" * 32}
AUDITED = {"audits": 0.25, "auditor": AUDITOR, "overlap": 0}
MASKED = {"secure_aggregation": True, "workers": 3}
_LAST_MESSAGES = (wire.Rejected, wire.Released, wire.Stopping, wire.Enrolled, protocol.Refusal)


class Clock:
    """Replaces `time` in some modules."""

    def __init__(self, monkeypatch, *modules):
        self.now = 1000.0
        for each in modules:
            monkeypatch.setattr(each, "time", self)

    def monotonic(self):
        return self.now

    def time(self):
        return self.now

    def run(self, coroutine):
        """Run a coroutine without threads; whenever all tasks wait, the clock jumps to the next timer."""
        with asyncio.Runner(loop_factory=lambda: _Loop(self)) as runner:
            return runner.run(coroutine)


class JumpingSelector(selectors.SelectSelector):
    def __init__(self, clock):
        super().__init__()
        self._clock = clock

    def select(self, timeout=None):
        assert timeout is not None, "all tasks wait forever"
        self._clock.now += timeout
        return []


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self, clock):
        super().__init__(JumpingSelector(clock))
        self.time = clock.monotonic

    def run_in_executor(self, executor, function, *arguments):
        async def call():
            return function(*arguments)

        return self.create_task(call())


async def settle():
    """Let all tasks run until they wait, which takes a microsecond on a `Clock`."""
    await asyncio.sleep(1e-6)


def change(model, **fields):
    return model.model_copy(update=fields)


def make_setup(**settings):
    """Return the setup of a run with 64 parameters, and by default 100 steps in rounds of 4."""
    usual = {"program": "local_sgd", "period": 4, "steps": 100, "codec": "identity"}
    return Setup(
        settings=Settings(**usual | settings),
        dtype="float32",
        parameters=(("weight", (64,)),),
        statistics=(),
        buffer_bytes=0,
        frozen=0,
        optimizers={"optimizer": "SGD"},
    )


def make_model(value=0.0):
    return {
        "parameters": torch.full((64,), float(value)),
        "statistics": torch.empty(0),
        "buffers": torch.empty(0, dtype=torch.uint8),
    }


def make_saved(step, clock=0, **fields):
    """Return the state of that run at a step, which is also the value of all parameters."""
    usual = {"training": 7, "version": step // 4, "pace": Pace(period=4, fragments=1)}
    record = Record(step=step, **usual | fields)
    if clock:
        record.scripts.schedule = Schedule(clock=clock)
    return Saved(make_setup(), record, {"model": make_model(step)}, 0.0)


class Identity:
    """A server's identity, for which a client's certificate is its name."""

    federation = "test"
    names = ("anna", "ben", "carl")

    def __init__(self, folder):
        self.folder = folder
        clients = [SimpleNamespace(name=each, state="active") for each in self.names]
        self.registry = SimpleNamespace(clients=clients, secrets=[])

    def authenticate_client(self, pem):
        name = pem.decode()
        if name not in self.names:
            raise AccessDenied("it is not invited")
        return self.names.index(name), name


class Stream:
    """The context of a worker's stream; `last` is the message with which the server has ended it."""

    def __init__(self, connections, name):
        self._name = name
        self._frames = asyncio.Queue()
        self.read = self._frames.get
        self.written = []
        self.kinds = []  # of the server's packets
        self.admitted = None
        self.last = None
        self.served = asyncio.create_task(connections.serve(None, self))

    def auth_context(self):
        return {"x509_pem_cert": [self._name.encode()]}

    async def write(self, data):
        self.written.append(data)
        message, _ = unframe(data, (wire.Admitted, wire.Alive, wire.Head, wire.Piece, *_LAST_MESSAGES))
        if isinstance(message, wire.Admitted):
            self.admitted = message
        elif isinstance(message, wire.Head):
            self.kinds.append(message.header["kind"])
        elif isinstance(message, _LAST_MESSAGES):
            self.last = message

    async def send_frames(self, *frames):
        for each in frames:
            self._frames.put_nowait(each)
        await settle()

    async def send(self, header, tensors=None):
        await self.send_frames(*wire.iterate_frames(Packet(header, tensors or {})))

    async def cut(self):
        await self.send_frames(grpc.aio.EOF)


async def connect(connections, name="anna", setup=None, hello=None, greeting=None, **fields):
    """Open a stream as a worker does; `fields` are those of `Joining`."""
    setup = setup or make_setup()
    greeting = greeting or make_greeting()
    joining = wire.Joining(setup=setup.model_dump(mode="json"), hello=hello or Hello(process=1), **fields)
    stream = Stream(connections, name)
    await stream.send_frames(frame(greeting), frame(joining))
    return stream
