"""Small methods, terms and stand-ins for the tests of masks and audits."""

from __future__ import annotations

import itertools
from functools import cache

import torch

from quorate.core.prng import Rand, StepContext
from quorate.exchange.exchange import Exchange
from quorate.loops.federation.masks.holder import SENDER
from quorate.loops.federation.masks.unmasking import Opened, Unmasking
from quorate.loops.federation.masks.words import Terms
from quorate.loops.federation.questions import write_bytes
from quorate.loops.federation.setup import Settings, Setup
from quorate.programs.local_steps.change_buckets import make_bucket
from quorate.programs.local_steps.fragments import Fragment
from quorate.programs.rounds.coding import Change
from quorate.programs.rounds.messages import Update

CONTEXT = StepContext(0, 1, 2, Rand(0))


@cache
def make_method(entries=4, statistics=0, **settings):
    return Setup(
        settings=Settings(secure_aggregation=True, **settings),
        dtype="float32",
        parameters=(("weight", (entries,)),),
        statistics=(("running_mean", (statistics,)),) if statistics else (),
        buffer_bytes=0,
        frozen=0,
    ).make_method()


@cache
def make_fragment(*borders):
    """Return plain buckets between consecutive borders."""
    layout = make_method(borders[-1]).layout
    places = [slice(*each) for each in itertools.pairwise(borders)]
    return Fragment([make_bucket(each, layout, Exchange(), torch.empty(0)) for each in places])


def make_update(**fields):
    return Update(**{"sequence": 1, "version": 0, "step": 4, "made": 4} | fields)


def make_terms(exponents=(0,), **fields):
    """Return terms with 127 // 12 = 10 levels, so that a word counts tenths of a limit of 1."""
    holders = torch.zeros(3, 2, dtype=torch.uint8)
    return Terms(7, 5, 8, 12, False, holders, torch.tensor(exponents, dtype=torch.int8))._replace(**fields)


def encode(fragment, values):
    values = torch.as_tensor(values, dtype=torch.float32)
    messages = [each.encode_change(values[each.place].clone(), {}, CONTEXT)[0] for each in fragment]
    return Change(fragment, messages, CONTEXT)


def finish(task):
    """Return the result of a task that has nothing to wait for."""
    try:
        next(task)
    except StopIteration as end:
        return end.value
    raise AssertionError("the task waits")


class Notes:
    """An observer that keeps what it is told."""

    def __init__(self):
        self.lines = []
        self.problems = []
        self.waits = []
        self.log = self.lines.append
        self.note_waiting = self.waits.append

    def name(self, worker):
        return f"w{worker}"

    def note_problem(self, worker, kind, text):
        self.problems.append((worker, kind))


class PlainUnmasking(Unmasking):
    """Chooses committees as usual, but adds up words that have no masks."""

    def __init__(self, workers):
        super().__init__(None, None)
        self.set_workers(range(1, workers + 1))
        self.failure = None
        self.invalid = set()
        self.asked = []

    def set_workers(self, workers):
        self.keys = {each: each.to_bytes(2, "little") for each in workers}

    def make_envelope(self, worker):
        length = len(self.committee.describe_upload(())[-1])
        return write_bytes(SENDER.pack(worker, 99, b"").ljust(length))[0]

    def open_sum(self, uploads, subject, committee):
        yield from ()
        self.asked.append((subject, committee))
        valid = {worker: each[:-1] for worker, each in uploads.items() if worker not in self.invalid}
        return self.failure or Opened(tuple(map(sum, zip(*valid.values(), strict=True))), list(valid))
