"""A real loop and transport, whose server, signal and process group are played by the test."""

from __future__ import annotations

import json
from collections import deque
from contextlib import ExitStack
from types import SimpleNamespace

import torch
from torch import nn

from quorate.loops.federation.member.invitation import Invitation
from quorate.loops.federation.setup import Settings
from quorate.loops.federation.worker import connection, draws, transport
from quorate.loops.federation.worker.loop import FederatedLoop
from quorate.loops.node.team import Team
from quorate.loops.script.script_objects import ScriptObjects
from quorate.programs.rounds.messages import PARAMETERS, Pace, Welcome

PACE = Pace(period=3, fragments=2, adaptive_rate=True)


def make_state(pace=None, **fields):
    defaults = {"training": 0xAB, "version": 0, "step": 0, "checksum": 0}
    return Welcome(pace=PACE.model_copy(update=pace), **defaults | fields)


def make_model():
    """Return a model with two weights and a bias, which are 0."""
    model = nn.Linear(2, 1, dtype=torch.float64)
    nn.init.zeros_(model.weight)
    nn.init.zeros_(model.bias)
    return model


class DPOptimizer(torch.optim.Optimizer):
    """Has the name and the members by which the optimizer of Opacus is known."""

    def __init__(self, inner, secure_mode=False):
        self.original_optimizer = inner
        self.param_groups = inner.param_groups
        self.secure_mode = secure_mode
        self.generator = None
        self.noisy_steps = 0

    def add_noise(self):
        self.noisy_steps += 1

    def step(self):
        self.add_noise()
        self.original_optimizer.step()


class Link:
    """Stands for `GrpcLink`."""

    def __init__(self):
        self.time = 100.0
        self.identity = SimpleNamespace(name="anna", number=1)
        self.difference = ""
        self.differs_only_in_rates = False
        self.is_connected = True
        self.is_released = True
        self.is_closed = False
        self.lines = []
        self.log = self.lines.append

    def open(self, invitation, setup, hello, timeout, log, on_idle, responder, spool):
        self.invitation = invitation
        self.hello = hello
        self.timeout = timeout
        self.on_idle = on_idle
        return self

    def now(self):
        return self.time

    def wait_for_identity(self):
        return self.identity

    def wait_for_release(self, seconds):
        self.time += 0 if self.is_released else seconds
        return self.is_released

    def close(self):
        self.is_closed = True


class Rounds:
    """Stands for `PartyWorker` and its averager."""

    def __init__(self, welcome):
        self.averager = self
        self.welcome = welcome
        self.state = welcome
        self.step = welcome.step
        self.training = welcome.training
        self.is_over = welcome.is_last
        self.reloads = 0
        self.changed = []
        self.updates = []
        self.endings = []
        self.farewells = []
        self.say_farewell = self.farewells.append
        self.on_exchange = lambda: None
        self.ends_with_worker = True

    def open(self, method, link, worker, parts, model, describe, take_report, packer):
        self.method = method
        self.worker = worker
        self.parts = parts
        self.common = model
        self.describe = describe
        self.take_report = take_report
        return self

    def set_common(self, values):
        self.common[PARAMETERS].copy_(torch.tensor(values))

    def read_own_seconds(self):
        return 12.5

    async def begin(self):
        pass

    async def after_step(self, is_computed):
        self.is_computed = is_computed
        self.step += 1
        self.updates.append(self.describe())
        self.on_exchange()

    async def finish(self, clock, ending):
        self.endings.append(("finish", clock))
        self.is_over |= self.ends_with_worker
        self.state = self.state.model_copy()

    async def leave(self):
        self.endings.append("leave")
        self.on_exchange()


class Signal:
    """Stands for `Preemption`."""

    seconds = None
    is_fatal = False

    def open(self, interrupt):
        self.interrupt = interrupt
        return self

    def watch(self, stack):
        self.is_watched = True

    def arrive(self, is_fatal=True, seconds=0.0):
        self.seconds = seconds
        self.is_fatal = is_fatal


class Group:
    """Stands for the `DistributedLoop` of one of two processes; the second one reads what the first one has sent."""

    shares = (3, 5)
    weight = None

    def __init__(self, first=None):
        self.sent = deque() if first is None else first.sent
        self.node = SimpleNamespace(rank=int(first is not None), size=2)
        self._step = SimpleNamespace(gradients=SimpleNamespace())

    def follow_model(self):
        pass

    def gather_json(self, value):
        if self.node.rank:
            return [json.loads(self.sent.popleft()), value]
        self.sent.append(json.dumps(value))
        return [value, value]

    def gather_numbers(self, numbers):
        first, own = self.gather_json(numbers)
        assert len(first) == len(own)
        return [first, own]

    def broadcast(self, tensors):
        values = self.gather_json([each.tolist() for each in tensors])[0]
        for tensor, value in zip(tensors, values, strict=True):
            tensor.copy_(torch.tensor(value, dtype=tensor.dtype))


class Process:
    """A script, by default with SGD at a rate of 0.5; the keywords are the fields of the server's welcome."""

    def __init__(self, monkeypatch, **welcome):
        self._monkeypatch = monkeypatch
        self.model = make_model()
        self.optimizers = [torch.optim.SGD(self.model.parameters(), 0.5)]
        self.link = Link()
        self.rounds = Rounds(make_state(**welcome))
        self.signal = Signal()
        self.global_seeds = []
        self.cleanup = ExitStack()

    def join(self, group=None, scheduler=(), sampler=(), audited=None, accept=(), **settings):
        patch = self._monkeypatch.setattr
        patch(transport, "read_invitation", lambda *_: Invitation(SimpleNamespace(name="fleet", number=0), True))
        patch(connection, "GrpcLink", self.link.open)
        patch(connection, "PartyWorker", self.rounds.open)
        patch(connection, "Preemption", self.signal.open)
        patch(transport, "print_event", self.link.log)
        patch(connection, "print_event", self.link.log)
        patch(draws, "reseed_generators", lambda rand: self.global_seeds.append(rand.seed))
        settings = Settings(**{"program": "local_sgd", "steps": 1000} | settings)
        objects = ScriptObjects(scheduler, sampler, ())
        team = Team(group, group)
        arguments = (settings, "", team, 45.0, objects, None, audited, "mine", None, group)
        self.loop = FederatedLoop(self.model, self.optimizers, *arguments, accept=accept)
        self.cleanup = self.loop._cleanup
        self.transport = self.loop._step.transport
        self.script = self.loop._script
        return self

    def read_weights(self):
        return [*self.model.weight[0].tolist(), self.model.bias.item()]

    def step(self, skipped=0, ends_run=False, **state):
        """Step with gradients of -1, and return the first weight's change; the arguments are the server's answer."""
        self.rounds.step += skipped
        self.rounds.is_over |= ends_run
        if state or ends_run:
            self.rounds.state = make_state(**state)
        before = self.read_weights()[0]
        for each in self.model.parameters():
            each.grad = torch.full_like(each, -1.0) if each.requires_grad else None
        for each in self.optimizers:
            each.step()
        return self.read_weights()[0] - before

    def leave(self):
        self.loop.__exit__(None, None, None)

    def count_lines(self, text):
        return sum(text in each for each in self.link.lines)
