"""A federation in this process, on a virtual clock: real loops and a real server, with a stand-in for gRPC.

Each worker is a thread, but only one thread runs at a time, so a run is repeatable.
"""

from __future__ import annotations

import heapq
import itertools
import secrets
import threading
from collections import Counter, deque
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from quorate.core.errors import RunError
from quorate.core.trees import map_tree
from quorate.loops.federation.member.invitation import Invitation
from quorate.loops.federation.server.kinds import make_server
from quorate.loops.federation.server.witness import Witness
from quorate.loops.federation.setup import to_worker
from quorate.loops.federation.worker import connection, draws, transport, untrained_state
from quorate.loops.findings import Findings
from quorate.loops.log import RECEIVERS
from quorate.loops.script import search
from quorate.privacy.secure_aggregation.common.vaults import identity
from quorate.programs.rounds.messages import Arrival, Packet, Question, Reply, State, Upload, Welcome


class Killed(BaseException):
    """Ends a worker's thread."""


class Machine:
    """A worker's process, and its `Link`."""

    def __init__(self, world, number, function, kwargs, rate, latency):
        self.world = world
        self.number = self.next_number = number
        self.rate = rate
        self.latency = latency
        self.result = self.error = self.hello = self.responder = self.claim = self.refusal = None
        self.has_ended = self.is_killed = self.is_waiting = self.is_cut = self.is_released = False
        self.difference = ""
        self.differs_only_in_rates = False
        self.bundle = None
        self.interrupt = lambda: None
        self.tamper = lambda packet: packet
        self.lines = []
        self.log = self.lines.append
        self.received = []
        self.variables = {}  # of its script; the real ones would lead to those of all workers
        self._receivers = []
        self.connection = self._welcomed = None
        self._arrivals = deque()
        self._welcomes = deque()
        self._free = {"up": 0.0, "down": 0.0}
        self._turn = threading.Semaphore(0)
        threading.Thread(target=self._run, args=(function, kwargs), daemon=True).start()

    def _run(self, function, kwargs):
        self._turn.acquire()
        torch.set_num_threads(1)
        try:
            if not self.is_killed:
                self.result = function(self, federation=str(self.number), **kwargs)
        except BaseException as error:
            self.error = error
        self.has_ended = True
        self.world.turn.release()

    def resume(self):
        if not self.has_ended:
            self.world.current = self
            RECEIVERS[:] = self._receivers  # which each real process has for itself
            self._turn.release()
            self.world.turn.acquire()
            self._receivers = RECEIVERS.copy()
            RECEIVERS.clear()

    def _pause(self):
        self.world.turn.release()
        self._turn.acquire()
        if self.is_killed:
            raise Killed

    def sleep(self, seconds):
        self.world.after(seconds, self.resume)
        self._pause()

    def kill(self):
        self.is_killed = True
        self.disconnect()
        self.resume()

    def cut(self, seconds):
        """Break the connection; what is on its way is lost."""
        self.is_cut = True
        self.disconnect()
        self.world.after(seconds, lambda: (setattr(self, "is_cut", False), self.connect()))

    def connect(self):
        if self.hello and not (
            self.is_cut or self.is_killed or self.has_ended or self.connection or self.world.is_down
        ):
            rejected = self.world.judge(self)
            if rejected is not None:
                self._take_refusal(rejected)
                return
            self.number = self.next_number
            self.connection = SimpleNamespace(worker=to_worker(self.number))
            self._free = dict.fromkeys(self._free, 0.0)
            self.world.join(self)

    def _take_refusal(self, rejected):
        if not rejected.is_final:
            self.world.after(2.0, self.connect)
            return
        self.refusal = RunError(rejected.why, rejected.hint)
        self.world.after(0, lambda: self.is_waiting and self.resume())

    def disconnect(self):
        if self.connection is not None:
            self.connection = None
            self.world.leave(self)

    def carry(self, way, packet, on_header, on_arrival):
        connection = self.connection
        start = max(self.world.now, self._free[way])
        seconds = packet.count_bytes() / self.rate
        self._free[way] = start + seconds
        arrival = Arrival(packet, start + seconds + self.latency, seconds)
        self.world.at(start + self.latency, lambda: connection is self.connection and on_header(packet.header))
        self.world.at(arrival.time, lambda: connection is self.connection and on_arrival(arrival))

    def deliver(self, arrival):
        header = arrival.packet.header
        if isinstance(header, Question) and self.responder is not None:
            self.send(self.responder.answer(*arrival.packet))
            return
        if isinstance(header, State):
            self.hello = self.hello.advance(header)
        self.received.append(arrival.packet)
        self._arrivals.append((arrival, self.connection))
        if self.is_waiting:
            self.resume()

    def now(self):
        return self.world.now

    def wait_for_identity(self):
        name = f"w{self.number}"
        names = {"name": name, "federation": "", "ca": bytes(Path.cwd())}  # each folder is a federation
        return SimpleNamespace(number=self.number, bundle=self.bundle or Path(f"{name}.json"), addresses=(), **names)

    def send(self, packet):
        if self.connection is not None and (
            self._welcomed is self.connection or isinstance(packet.header, Upload | Reply)
        ):
            worker = to_worker(self.number)
            announce = lambda header: self.world.server.announce(worker, header)  # noqa: E731
            self.carry("up", self.tamper(packet), announce, lambda arrival: self.world.receive(self, arrival))

    async def receive(self, timeout):
        if timeout is None:
            self.interrupt()
        if timeout != 0 and not self._arrivals and self.refusal is None:
            wait = self.is_waiting = object()
            if timeout is not None:
                self.world.after(timeout, lambda: self.is_waiting is wait and self.resume())
            self._pause()
            self.is_waiting = False
        if not self._arrivals:
            if self.refusal is not None:
                raise self.refusal
            return None
        arrival, connection = self._arrivals.popleft()
        if isinstance(arrival.packet.header, Welcome):
            self._welcomes.append(connection)
        return arrival

    def note_welcome(self):
        self._welcomed = self._welcomes.popleft()
        return self._welcomed.worker

    @property
    def is_connected(self):
        return self.connection is not None

    def wait_for_release(self, seconds):
        deadline = self.world.now + seconds
        while self.is_connected and self.world.now < deadline:
            self.sleep(self.latency + 0.01)
        return self.is_released or self.is_killed

    def close(self):
        self.world.after(2 * self.latency + 1, self.disconnect)


def count_models(machine):
    """Return how often a worker has downloaded the whole model."""
    return sum("parameters" in each.tensors for each in machine.received)


class World:
    """The clock, the server and its observer.

    Args:
        store_every: The rounds between two stored states.
    """

    def __init__(self, monkeypatch, store_every=1):
        self.now = 0.0
        self.turn = threading.Semaphore(0)
        self.server = self.setup = self.stored = self.current = None
        self.is_down = False
        self.judge = lambda machine: None  # returns the refusal of a worker of another run
        self.witness: Witness | None = None
        self.machines = []
        self.schedulers = []
        self.lines = []
        self.log = self.note_waiting = self.lines.append
        self.problems = []
        self.last_values = {}
        self.note_values = self.last_values.update
        self.rounds = []
        self.validations = []
        self.heard = deque(maxlen=0)  # a test that needs all that the server gets makes this a list
        self._store_every = store_every
        self._events = []
        self._order = itertools.count()
        self._joined = {}
        self._wake = 0.0
        self.accepted = {"same batches"}  # by all scripts, since most have made-up gradients
        is_accepted = Findings.is_accepted
        monkeypatch.setattr(Findings, "is_accepted", lambda own, name: name in self.accepted or is_accepted(own, name))
        monkeypatch.setattr(
            transport, "read_invitation", lambda *_: Invitation(self.current.wait_for_identity(), False)
        )
        monkeypatch.setattr(connection, "GrpcLink", self._open_link)
        for module in (transport, connection):
            monkeypatch.setattr(module, "print_event", lambda text: self.current.log(text))
        # Searching the heap of a test process would take most of the time, and the workers share their generators.
        monkeypatch.setattr(search, "_list_instances", lambda base: self.schedulers * (base is LRScheduler))
        monkeypatch.setattr(untrained_state, "list_script_variables", lambda: self.current.variables.items())
        monkeypatch.setattr(draws, "reseed_generators", lambda _: None)

    def start(self, function, number, at=0.0, rate=1e9, latency=0.001, **kwargs):
        """Call `function(machine, federation=...)` as a worker, at a time."""
        self.machines.append(Machine(self, number, function, kwargs, rate, latency))
        self.at(at, self.machines[-1].resume)
        return self.machines[-1]

    def at(self, time, action):
        heapq.heappush(self._events, (time, next(self._order), action))

    def after(self, seconds, action):
        self.at(self.now + seconds, action)

    def run(self, until=1000.0, raises=True):
        """Run until all workers have ended, and return the results of those that were not killed."""
        try:
            while not all(each.has_ended for each in self.machines):
                assert self._events, "all wait"
                self.now, _, action = heapq.heappop(self._events)
                assert self.now < until, self.lines[-3:]
                action()
                self._advance()
                for each in self.machines:
                    if raises and each.error is not None and not each.is_killed:
                        raise each.error
        finally:
            for each in self.machines:
                if not each.has_ended:
                    each.kill()
        return [each.result for each in self.machines if not each.is_killed]

    def crash(self, seconds, keeps_folder=True):
        """Kill the server, and start it again after some seconds."""

        def restart():
            if self.is_down is not outage:  # a later one has begun
                return
            self.is_down = False
            for each in self.machines:
                each.connect()

        self.server = None
        outage = self.is_down = object()
        self.stored = self.stored if keeps_folder else None
        for each in self.machines:
            each.disconnect()
        self.after(seconds, restart)

    def count_steps(self):
        """Return the steps of each worker in all rounds."""
        return sum((Counter(each.steps) for each in self.rounds), Counter())

    def _open_link(self, identity, setup, hello, timeout, log, on_idle, responder, spool):
        self.setup = self.setup or setup
        if (difference := self.setup.describe_difference(setup)) is not None:
            raise RunError(difference)
        self.current.hello = hello
        self.current.responder = responder
        self.current.connect()
        return self.current

    def join(self, machine):
        if self.server is None:
            saved = self.stored and (self.stored[0].model_copy(deep=True), self.stored[1])
            training = next(self._order) + 1
            if self.setup.settings.privacy is not None:  # a ledger tells the trainings of several worlds apart
                training = secrets.randbits(52) + 1
            self.server = make_server(self.setup, self, self.now, training, saved)
        self._joined[to_worker(machine.number)] = machine
        hello = machine.hello
        if machine.responder is not None:
            hello = machine.responder.introduce(hello, to_worker(machine.number))
        self.heard.append((machine.number, Packet(hello)))
        self.server.join(to_worker(machine.number), hello)

    def leave(self, machine):
        worker = to_worker(machine.number)
        if self._joined.get(worker) is machine:
            del self._joined[worker]
            if self.server is not None:
                self.server.leave(worker)

    def receive(self, machine, arrival):
        self.heard.append((machine.number, arrival.packet))
        if self.witness is not None:
            self.witness.note(to_worker(machine.number), arrival.packet.header)
        self.server.receive(to_worker(machine.number), arrival)

    def _advance(self):
        if self.server is None:
            return
        for worker, packet in self.server.advance(self.now):
            machine = self._joined[worker]
            if self.witness is not None:
                packet = self.witness.complete(worker, packet)
            machine.carry("down", packet, lambda _: None, machine.deliver)
        for worker in self.server.list_released():
            self._joined[worker].is_released = True
            self._joined[worker].disconnect()
        wake = self.now + self.server.find_pause(self.now)
        if not self.now < self._wake <= wake:
            self._wake = wake
            self.at(wake, lambda: None)

    def name(self, worker):
        return f"w{worker - 1}"

    def note_problem(self, worker, kind, text):
        self.problems.append((worker - 1, kind, text))
        if kind == "excluded":
            self.after(0, self._joined[worker].kill)

    def note_validation(self, validation, kept):
        self.validations.append((validation, kept))
        return f"round {validation.version}"

    def list_validations(self):
        return [each for each, _ in self.validations]

    def keeps_model(self, validation):
        return self.load_model(validation) is not None

    def load_model(self, validation):
        return next((kept[1] for each, kept in self.validations if each is validation and kept), None)

    def note_recovery(self, worker):
        self.problems.append((worker - 1, "recovered", ""))

    def list_faults(self):
        return [worker for worker, kind, _ in self.problems if kind == "fault"]

    def note_model(self, record, state, summary):
        if summary is None or record.is_over or record.version % self._store_every == 0:
            self.stored = (record.model_copy(deep=True), map_tree(Tensor.clone, state))
        if summary is not None:
            steps = {worker - 1: count for worker, count in summary.steps.items()}
            late = [each - 1 for each in summary.late]
            self.rounds.append(
                SimpleNamespace(
                    step=record.step, time=self.now, pace=record.pace, steps=steps, late=late, values=summary.values
                )
            )


def make_keys(count):
    homes = [Path(f"w{number}-home") for number in range(count)]
    for each in homes:
        each.mkdir(exist_ok=True)
    return [identity(each).public.hex() for each in homes]
