"""Runs the server's rounds on real connections, with the real clock and a run folder."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from quorate.core.errors import Stopped
from quorate.core.extras import install_command
from quorate.core.log import Problem
from quorate.core.memory import release_freed_memory
from quorate.core.terminal import escape_line
from quorate.core.trees import Tree
from quorate.engines.grpc.server_storage import ServerStore
from quorate.exchange.encoding import cpu_kernels
from quorate.loops.federation.early_end import describe_finished_worker
from quorate.loops.federation.parties.pooling import Validation
from quorate.loops.federation.preparation.server import Preparations
from quorate.loops.federation.server.connections import Connection, Connections, Event, Peer
from quorate.loops.federation.server.earlier_models import EarlierModels
from quorate.loops.federation.server.kinds import make_server
from quorate.loops.federation.server.progress import Progress
from quorate.loops.federation.server.recorded import append_event
from quorate.loops.federation.server.run_identity import RunIdentity
from quorate.loops.federation.server.storage import STORE, Saved, StateWriter, load_run
from quorate.loops.federation.server.validations import Validations
from quorate.loops.federation.server.witness import MARKS, Witness
from quorate.loops.federation.setup import Setup, to_worker
from quorate.loops.federation.trust_settings import describe_protections
from quorate.loops.federation.wire import TIMEOUTS, Rejected, Released
from quorate.loops.parties.metrics import describe_means
from quorate.network.identity.credentials import ServerIdentity
from quorate.programs.common.status import describe_work
from quorate.programs.rounds.messages import Arrival, Header, Hello, InvalidMessage, Packet, Update
from quorate.programs.rounds.record import ProblemKind, Record, Summary
from quorate.programs.rounds.server import Server
from quorate.runs import run_folder

_LONGEST_PAUSE = 0.2  # seconds between two looks whether an operator has stopped the server
_REMIND_SECONDS = 60.0
_LAST_LOGS_SECONDS = 1800.0  # for which scripts may validate the last model, and log the result
_FORGOTTEN = (
    "Its curves, its earlier models and the verdicts of its audits are gone. If the identity folder is an older copy,"
    " so are later revocations: repeat each `quorate federation revoke`"
)
_COUNTS_ANEW = "this server continues a lost run; the curves, the time, the traffic and the workers' steps begin here"
_HEALTHY_ROUNDS = 100  # after which a fault is only in the list of events
_NEEDS_KERNELS = 1 << 23  # parameters
_SMALL = 1 << 21  # bytes of a model whose rounds take less time than the calls of a thread


class Rounds:
    """Passes the events of the connections to a `Server`, and observes it."""

    def __init__(self, where: Path, store: ServerStore, identity: ServerIdentity, log: Callable[[str], None]) -> None:
        self.log = log
        self.stopped: Stopped | None = None
        self.saved = load_run(store)
        """The newest state, whether it is on the disk or not."""
        self.run = RunIdentity(identity.folder, where, store.run, log)
        self.run.note_training(0 if self.saved is None else self.saved.record.training)
        preparations = Preparations(where, self.run.claim.name, self._is_training, log)
        self.connections = Connections(identity, self.run, self.saved and self.saved.setup, preparations, log)
        self._invited = sum(each.state != "revoked" for each in identity.registry.clients)
        # An older copy of the registry lacks the members of its secrets.
        places = sum(each.members for each in identity.registry.secrets if each.state != "revoked")
        self._invited = max(self._invited, places)
        self._started = time.monotonic()
        self._server: Server | None = None
        self._setup: Setup | None = None
        self._joined: dict[int, Connection] = {}
        self._auditor = 0  # its number among them, which no worker has before
        self._short_loops: set[int] = set()  # processes that `_note_short_loop` has named
        self._left: dict[int, float] = {}
        self._names: dict[int, str] = {}
        self._actions: list[Callable[[], None]] = []  # that the thread leaves to the event loop
        self._writer = StateWriter(store, EarlierModels(where / STORE))
        self._where = where
        self._witness = Witness(identity.folder / MARKS)
        self._validations = Validations(where)
        self.progress = Progress(where, log, self.connections.traffic)
        self._reminder = ("", 0.0)
        self._handling: asyncio.Future[None] | None = None
        self._is_intact = True  # a round that fails may have changed a part of the model
        self._is_small = False
        if self.saved is not None:
            self._start_server(self.saved.setup, (self.saved.record, self.saved.state))
            self.progress.begin(self.saved)
            append_event(where, {"step": self.saved.record.step, "note": "the server has started again"})
            record = self.saved.record
            work = f" ({describe_work(record.scripts.clock)})" if record.scripts.clock else ""
            log(f"the run has done {record.version} rounds and {record.step} steps{work}")

    def _is_training(self) -> bool:
        return self.saved is not None or not self.connections.is_empty

    async def train(self) -> None:
        """Run all rounds that are left, or raise `Stopped`."""
        while self.saved is None or not self.saved.record.is_over:
            await self._take_turn()

    async def deliver_last_model(self) -> None:
        """Send all workers the last model; one that is away, or takes no bytes, is given up after `reconnect_grace`."""
        assert self._server is not None
        sent = self.connections.traffic.down
        last_sent = time.monotonic()
        while not self.connections.is_empty or self.connections.events or self._expects_worker():
            await self._take_turn()
            if self.connections.traffic.down != sent:
                sent = self.connections.traffic.down
                last_sent = time.monotonic()
            elif time.monotonic() > last_sent + self._find_patience() and not self._expects_worker():
                # Its link has the model, which the script takes if it wakes up.
                for worker in filter(self._server.lacks_last_model, self._joined):
                    self.log(Problem(f"`{self.name(worker)}` has not confirmed the last model; its script may hang"))
                return

    async def close(self) -> None:
        """Wait for the thread, and store the newest state."""
        if self._handling is not None and not self._handling.done():
            await asyncio.wait([self._handling])
            self._is_intact = self._handling.exception() is None
        try:
            if self.saved is not None and self._is_intact:
                self._writer.store(self.saved)
                self.progress.close()
        finally:
            self._witness.store()
            self._writer.close()

    def _find_patience(self) -> float:
        assert self._server is not None
        have_model = [each for each in self._joined.keys() - {self._auditor} if not self._server.lacks_last_model(each)]
        return _LAST_LOGS_SECONDS if have_model else TIMEOUTS.reconnect_grace

    def _expects_worker(self) -> bool:
        assert self._server is not None
        since = time.monotonic() - TIMEOUTS.reconnect_grace
        workers = {*self._server.record.workers, *self._left}
        return any(
            self._server.lacks_last_model(each) and self._left.get(each, self._started) > since for each in workers
        )

    async def _take_turn(self) -> None:
        """Wait for an event or a deadline, and handle all that has happened."""
        connections = self.connections
        pause = _LONGEST_PAUSE
        if self._server is not None:
            pause = min(pause, self._server.find_pause(time.monotonic()))
        with suppress(TimeoutError):
            async with asyncio.timeout(pause):
                await connections.changed.wait()
        connections.changed.clear()
        if self.stopped is not None:
            raise self.stopped
        events = [connections.events.popleft() for _ in range(len(connections.events))]
        # Packets that arrive meanwhile wait for the next turn, so no deadline may pass for them in this one.
        await self._run(partial(self._handle, events, time.monotonic()))
        for event in events:
            event.connection.events -= 1
        while self._actions:
            self._actions.pop(0)()
        if self.saved is None and connections.is_empty and not connections.events:
            connections.setup = None  # the next worker decides anew

    async def _run(self, handle: Callable[[], None]) -> None:
        """Call a function, in a thread if it may take long enough to hold up the connections."""
        self._is_intact = False
        if self._is_small:
            handle()
        else:
            self._handling = asyncio.get_running_loop().run_in_executor(None, handle)
            await asyncio.shield(self._handling)
        self._is_intact = True

    # In the thread.

    def _start_server(self, setup: Setup, saved: tuple[Record, Tree] | None = None) -> None:
        self._setup = setup
        self._is_small = setup.count_bytes() < _SMALL
        self._method = setup.make_method()
        self._server = make_server(setup, self, self._started, secrets.randbits(52) + 1, saved)
        self._server.invited = self._invited
        if self._method.layout.numel >= _NEEDS_KERNELS and not cpu_kernels.is_installed():
            self.log(f"hint: compiled kernels would make rounds several times faster: {install_command('kernels')}")

    def _handle(self, events: Sequence[Event], now: float) -> None:
        for connection, content in events:
            worker = to_worker(connection.peer.number)
            if isinstance(content, Hello):
                self._join(worker, connection, content)
            elif self._joined.get(worker) is connection:
                self._handle_event(worker, connection, content)
        if self._server is not None:
            for worker, packet in self._advance(self._server, now):
                self._actions.append(partial(self._joined[worker].send, self._witness.complete(worker, packet)))
            for worker in self._server.list_released() & self._joined.keys():
                self._actions.append(partial(self._joined[worker].close, Released()))
        self._witness.store_if_due(now)
        if self.saved is not None:  # no further round may come
            self._writer.store_if_due(self.saved, self._method.streams)
        self.progress.write_if_due()

    def _advance(self, server: Server, now: float) -> list[tuple[int, Packet]]:
        """Let the server do what is due, and tell it how long its rounds take, unless they take next to no time."""
        if self._is_small or not server.has_model:
            return server.advance(now)
        version = server.record.version
        pace = server.record.pace
        began = time.monotonic()
        packets = server.advance(now)
        if server.record.version > version:
            server.note_work((time.monotonic() - began) / (server.record.version - version), pace)
        return packets

    def _join(self, worker: int, connection: Connection, hello: Hello) -> None:
        if connection.setup is not self._setup:
            self._take_setup(connection.setup)
        assert self._server is not None
        if worker in self._joined:
            self._leave(worker)
        self._joined[worker] = connection
        self._names[worker] = connection.peer.name
        self._server.join(worker, hello)
        if hello.auditor:
            self._auditor = worker
            self.log(f"`{connection.peer.name}` is the auditor")
        self._count_workers()
        self._add_event("joined", worker)
        if connection.difference:
            self.note_problem(worker, "differs", connection.difference)

    def _take_setup(self, setup: Setup) -> None:
        """Begin with the setup of a first worker, or keep what a later one has added to the run's."""
        if self.saved is None and not self._joined:
            self._start_server(setup)
        self._setup = setup
        if self.saved is not None:
            self.saved = self.saved._replace(setup=setup)
            self._writer.expect_other_model()

    def _leave(self, worker: int) -> None:
        assert self._server is not None
        del self._joined[worker]
        self._left[worker] = time.monotonic()
        self._server.leave(worker)
        self._witness.store()
        self._count_workers()
        if not self._server.has_model or self._server.lacks_last_model(worker):
            self._add_event("left", worker)

    def _handle_event(self, worker: int, connection: Connection, content: object) -> None:
        assert self._server is not None
        if content is None:
            self._leave(worker)
        elif not isinstance(content, Arrival):
            if isinstance(content, Update) and content.has_ended and not self._is_small:
                release_freed_memory()  # a last update has all fragments, and is too large to reuse theirs
            self._server.announce(worker, content)  # type: ignore[arg-type]
        else:
            self._witness.note(worker, content.packet.header)
            self._note_report(connection.peer, content.packet.header)
            self._note_short_loop(connection, content.packet.header)
            try:
                self._server.receive(worker, content)
            except InvalidMessage as error:
                self._actions.append(partial(self.connections.count_violation, connection.peer, error.problem))
                self._leave(worker)
                rejected = Rejected(why=f"it has sent {error.problem}"[:500], is_final=False)
                self._actions.append(partial(connection.close, rejected))

    def _note_report(self, peer: Peer, header: Header) -> None:
        if isinstance(header, Update) and header.report is not None:
            self.progress.add_report(peer.name, header.report, header.step, (peer.bytes_up, peer.bytes_down))

    def _note_short_loop(self, connection: Connection, header: Header) -> None:
        """Name the remedy for a worker that leaves long before the end, after which the run may wait for ever."""
        has_left = isinstance(header, Update) and header.ending == "own" and not header.is_done
        if isinstance(header, Update) and has_left and connection.process not in self._short_loops:
            self._short_loops.add(connection.process)
            self.log(Problem(describe_finished_worker(connection.setup.settings, connection.peer.name, header)))

    def _count_workers(self) -> None:
        peers = [each.peer for worker, each in self._joined.items() if worker != self._auditor]
        self.progress.set_workers({each.name for each in peers if not each.is_stalled}, self._method.needed_updates)

    def _add_event(self, event: str, worker: int) -> None:
        self.progress.add_event(event, self.name(worker), len(self._joined.keys() - {self._auditor}))

    # As the server's observer, in the thread.

    def name(self, worker: int) -> str:
        """Return the name of a worker's invitation."""
        return self._names[worker]

    def note_waiting(self, text: str) -> None:
        """Log why the run waits, but the same reason only once a minute."""
        if text != self._reminder[0] or time.monotonic() > self._reminder[1] + _REMIND_SECONDS:
            self._reminder = (text, time.monotonic())
            self.log(text)

    def note_problem(self, worker: int, kind: ProblemKind, text: str) -> None:
        """Log and record a problem of a worker's process; its invitation stays valid."""
        step = 0 if self.saved is None else self.saved.record.step
        self.progress.add_problem(kind, self.name(worker), text)
        if worker in self._joined and kind != "differs":  # which the status shows as long as the connection lasts
            peer = self._joined[worker].peer
            peer.problem = f"at step {step}, it {text}"[:500]
            peer.problem_round = peer.rounds
            peer.is_stalled = kind == "stalled"
            self._count_workers()
            if kind == "excluded":
                peer.has_cheated = True
                self._actions.append(
                    partial(
                        self._joined[worker].close,
                        Rejected(
                            why=f"it {text}", hint="ask the auditor, whose log says what has differed", is_final=True
                        ),
                    )
                )

    def note_recovery(self, worker: int) -> None:
        """Log that a worker is no longer stalled."""
        peer = self._joined[worker].peer
        peer.problem = ""
        peer.is_stalled = False
        self._count_workers()
        self._add_event("recovered", worker)

    def note_values(self, values: Mapping[str, float]) -> None:
        """Record the means of what scripts with masks have logged after the last round."""
        assert self.saved is not None
        self.progress.add_means(values, self.saved.record.step)

    def note_validation(self, validation: Validation, kept: tuple[Record, Tree] | None) -> str:
        """Record a pooled validation, also among the run's curves, and keep its model."""
        assert self.saved is not None
        note = self._validations.add(validation, kept, self.saved.setup)
        if validation.problem:
            self.log(Problem(f"step {self.saved.record.step}: a validation has no result, since {validation.problem}"))
            return note
        values = {f"pooled/{name}": each for name, each in validation.values.items()}
        self.progress.add_means(values, self.saved.record.step if kept is None else kept[0].step)
        self.log(escape_line(f"{note}: {describe_means(validation.means, validation.rows, validation.parties)}"))
        return note

    def list_validations(self) -> Sequence[Validation]:
        """See `Archive`."""
        return self._validations.recorded

    def keeps_model(self, validation: Validation) -> bool:
        """See `Archive`."""
        return self._validations.keeps_model(validation)

    def load_model(self, validation: Validation) -> Tree:
        """See `Archive`."""
        return self._validations.load_model(validation)

    def note_model(self, record: Record, state: Tree, summary: Summary | None) -> None:
        """Store the state if that is due, and record the round."""
        assert self._setup is not None
        self.progress.start_clock()
        self.run.note_training(record.training)
        if self.saved is None:
            if record.step:
                self.log(
                    Problem(f"the lost run continues as `{self.run.claim.name}` at step {record.step}. {_FORGOTTEN}")
                )
                append_event(self._where, {"step": record.step, "note": _COUNTS_ANEW})
            self.log(self._setup.settings.describe_training())
            for line in describe_protections(self._setup.settings):
                self.log(line)
            settings = self._setup.settings.model_dump(mode="json", exclude={"has_default_codec"}, exclude_none=True)
            self._actions.append(partial(run_folder.update, self._where, {"settings": settings}))
        self.saved = Saved(self._setup, record, state, self.progress.seconds)
        if summary is None:
            self._writer.expect_other_model()
            self.progress.begin(self.saved)
        if record.is_over:
            self._writer.store(self.saved)
        else:
            in_background = self._method.streams and summary is not None  # no round waits for the first model
            self._writer.store_if_due(self.saved, self._method.streams, in_background)
            self._writer.keep_if_due(self.saved, in_background)
        if summary is not None:
            for worker in summary.steps.keys() & self._joined.keys():
                peer = self._joined[worker].peer
                peer.rounds += 1
                if peer.rounds == peer.problem_round + _HEALTHY_ROUNDS:
                    peer.problem = ""
            steps = {self.name(worker): count for worker, count in summary.steps.items()}
            late = [self.name(each) for each in summary.late]
            self.progress.add_means(summary.values, record.step)
            self.progress.add_round(self.saved, steps, late, self._method.streams)
