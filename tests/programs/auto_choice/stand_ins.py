"""One worker of `auto`, on a clock that only its messages advance."""

from __future__ import annotations

import torch

from quorate.core.prng import Rand
from quorate.engines.processes.coroutines import completed_work
from quorate.exchange.exchange import Exchange
from quorate.exchange.named_buckets import bucket_layout
from quorate.loops.findings import Findings
from quorate.loops.group.program_adapter import LoopTraining
from quorate.programs.auto_choice.handover import HandoverNode
from quorate.programs.auto_choice.ways import Way
from quorate.training.step_response import StepResponse

ENTRIES = 1 << 14
STREAM = Way(period=4, codec="int2", overlap=1, adaptive_rate=True, seconds=1.0)


class Node:
    """A worker whose peers send what it does, except that the last one gathers `of_last(own numbers)`.

    Each all-reduce takes `latency`, `per_byte` for each byte, and the next of `delays`.
    """

    supports_point_to_point = True
    progress = (1, 0)

    def __init__(self, size=3, rank=0, latency=0.0, per_byte=0.0):
        self.size = size
        self.rank = rank
        self.latency = latency
        self.per_byte = per_byte
        self.time = 0.0
        self.delays = []
        self.lengths = []
        self.of_last = lambda own: own

    def now(self):
        return self.time

    def among(self, ranks):
        return self

    def _gather_numbers(self, own):
        return torch.stack([own] * (self.size - 1) + [self.of_last(own)])

    async def all_gather(self, message):
        return [(each,) for each in self._gather_numbers(*message)]

    async def all_reduce(self, tensor, weight=1.0):
        self.lengths.append(len(tensor))
        self.time += self.latency + self.per_byte * tensor.nbytes
        if self.delays:
            self.time += self.delays.pop(0)
        return weight * self._gather_numbers(tensor).sum(0)

    def compute(self, function, *args, samples=0, donate=False):
        return completed_work(function(*args))


class Script(LoopTraining):
    """A script's training, which keeps its reports in `lines`."""

    program_seconds = 0.0

    def __init__(self, optimizer=torch.optim.Adam, entries=ENTRIES, has_clock=False, **attributes):
        super().__init__(optimizer([torch.zeros(1)]), None, Rand(0), Findings())
        weight = torch.zeros(128, entries // 128)
        self.begin(bucket_layout([("weight", weight.shape)], weight.dtype), weight.flatten())
        self.lines = []
        self.report = self.lines.append
        if has_clock:
            self.response = StepResponse(newest_shares=(0.11,), momentum=0.9)
        self.set_factors(attributes.pop("boost", 1.0))
        for name, value in attributes.items():
            parts = (self.stream, self.laggards, self.data, self.nodes)
            vars(next((each for each in parts if hasattr(each, name)), self))[name] = value


class Recipe(Script):
    """The training of a recipe whose workers can read all data."""

    script = None
    as_loop = False
    any_data = True


class Answers:
    """An async function that returns its results in turn, then repeats the last, and lists its arguments in `calls`."""

    def __init__(self, *results):
        self._results = results
        self.calls = []

    async def __call__(self, *args, **_):
        self.calls.append(args)
        return self._results[min(len(self.calls), len(self._results)) - 1]


def make_handover(training, done=100, size=3, rank=0):
    """Return the node of a worker with 10 samples in a step."""
    own = {"parameters": training.initial()}
    return HandoverNode(Node(size, rank), training, training, 10 * size, done, {}, own)


def make_policy(kind, training, done=100, size=3, steps=10_000, gpu=None):
    return kind(make_handover(training, done, size), training, Exchange(), 10 * size, steps, training, gpu)
