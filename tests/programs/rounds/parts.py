"""A small method, and stand-ins for what surrounds a server or a worker."""

from __future__ import annotations

from collections import deque
from functools import partial

import torch

from quorate.core.prng import Rand
from quorate.exchange.aggregators.mean import mean
from quorate.exchange.aggregators.median import median
from quorate.exchange.exchange import Exchange
from quorate.programs.rounds.coding import Change, Coding, as_messages
from quorate.programs.rounds.messages import (
    Arrival,
    Pace,
    Packet,
    Result,
    Update,
    Welcome,
    compute_checksum,
    compute_crc,
)
from quorate.programs.rounds.method import Method
from quorate.programs.rounds.rule import Contribution, Round
from tests.programs.local_steps.group import make_layout

WHOLE = Pace(period=1, fragments=1)
HALVES = Pace(period=1, fragments=2)
ADAPTIVE = Pace(period=1, fragments=1, adaptive_rate=True)
ROBUST = {"build_aggregator": lambda size: partial(median, f=1)}


def vary(header, **fields):
    return header.model_copy(update=fields)


def make_parts(entries=2):
    return {"parameters": torch.zeros(entries), "statistics": torch.zeros(1), "buffers": torch.zeros(0).byte()}


def make_method(entries=2, **settings):
    """Return the method of "auto" with the mean and without compression, unless the settings differ."""
    usual = {"uplink": Exchange(), "downlink": Exchange(), "build_aggregator": lambda size: mean, "pace": None}
    return Method(make_layout(entries), make_parts(entries), rand=Rand(0), **usual | settings)


def make_update(step=1, **fields):
    return Update(**{"sequence": step, "version": 0, "step": step} | fields)


def make_change(method, values):
    """Return an uncompressed change of the whole model."""
    fragment = Coding(method, WHOLE).get_fragment(0, is_up=True)
    return Change(fragment, [(torch.as_tensor(values),)], method.make_context(0, 1))


def contribute(change="unread", extras=(), **fields):
    return Contribution(0, make_update(**fields), change, dict(extras), {})


def make_round(contributions=(), step=1, **fields):
    """Return a regular round of the first fragment, given the contributions by worker."""
    return Round(step, {0: dict(contributions)}, {}, 0, is_final=False, is_last=False, late=[])._replace(**fields)


def read_lists(tensors):
    return {name: each[0].tolist() for name, each in tensors.items()}


class Observer:
    def __init__(self):
        self.lines = []
        self.problems = []
        self.summaries = []

    def name(self, worker):
        return f"w{worker}"

    def log(self, text):
        self.lines.append(text)

    def note_waiting(self, text):
        pass

    def note_problem(self, worker, kind, text):
        self.problems.append((worker, kind))

    def note_recovery(self, worker):
        self.problems.append((worker, "recovered"))

    def note_model(self, record, state, summary):
        self.summaries.append(summary)


class Model:
    """A worker's own model."""

    def __init__(self, entries=2, dtype=torch.float32):
        self.extras = make_parts(entries)
        self.parameters = self.extras.pop("parameters").to(dtype)

    def read_extras(self):
        return dict(self.extras)

    def write_extras(self, extras):
        self.extras |= extras


class Link:
    """A link to a server whose packets the test queues. Each arrives after the worker has waited a second for it."""

    def __init__(self, pace, entries=2):
        self.pace = pace
        self.model = make_parts(entries)
        self.worker = 1
        self.time = 100.0
        self.version = 0
        self.queued = deque()
        self.sent = []
        self.lines = []
        self.send = self.sent.append
        self.log = self.lines.append

    def now(self):
        return self.time

    def note_welcome(self):
        return self.worker

    async def receive(self, timeout):
        if timeout is not None and timeout < 1:
            self.time += timeout
            return None
        assert self.queued, "the worker waits in vain"
        self.time += 1
        return Arrival(self.queued.popleft(), self.time, 1.0)

    def queue_welcome(self, step=0, tensors=(), **fields):
        self._queue(Welcome, tensors, step=step, **{"training": 1, "taken": {}} | fields)

    def queue_result(self, step, tensors=(), **fields):
        self.version += 1
        self._queue(Result, tensors, step=step, **fields)

    def _queue(self, kind, tensors, **fields):
        checksum = compute_checksum(self.model["parameters"])
        header = kind(version=self.version, pace=self.pace, checksum=checksum, crc=compute_crc(self.model), **fields)
        self.queued.append(Packet(header, as_messages(dict(tensors))))

    def list_updates(self):
        """Return the step and the fragments of each update that was sent."""
        return [(header.step, header.fragments) for header, _ in self.sent if isinstance(header, Update)]
