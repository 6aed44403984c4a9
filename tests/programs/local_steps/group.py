"""A process group in one thread, whose workers a test calls in turn."""

from __future__ import annotations

from collections import defaultdict, deque
from types import SimpleNamespace, coroutine

import torch

from quorate.core.layout import Layout
from quorate.core.prng import Rand
from quorate.training.script import Laggards, Nodes


def make_layout(entries, statistics=0, dtype=torch.float32):
    places = [("weight", torch.Size([entries]), 0)]
    if statistics:
        places.append(("running_mean", torch.Size([statistics]), entries))
    return Layout(tuple(places), entries + statistics, dtype, statistics)


def make_training(layout):
    return SimpleNamespace(layout=layout, rand=Rand(0), script=Script())


def run(*calls):
    """Advance coroutines in turn until all have ended."""
    waiting = deque(calls)
    for _ in range(100):
        if not waiting:
            return
        call = waiting.popleft()
        try:
            call.send(None)
        except StopIteration:
            continue
        waiting.append(call)
    raise AssertionError("the workers wait for each other")


class Rates:
    """A script's learning rates, which remember each comparison."""

    are_on_gpu = False
    largest = 0.75

    def __init__(self):
        self.values = [0.5, 0.25]
        self.comparisons = []

    def write(self):
        return torch.tensor(self.values, dtype=torch.float64)

    def queue(self, device, flag):
        return torch.tensor([*self.values, flag], dtype=torch.float64)

    def compare(self, gathered, rank):
        self.comparisons.append(([each.tolist() for each in gathered], rank))

    compare_queued = compare


class Script:
    def __init__(self):
        self.rates = Rates()
        self.laggards = Laggards()
        self.nodes = Nodes()


class Network:
    def __init__(self, size, roster=None):
        self.queues = defaultdict(deque)  # by series, sender and receiver
        self.hops = defaultdict(dict)  # by the number of the call, and then by rank
        self.nodes = [Node(self, rank, size, roster) for rank in range(size)]


class Node:
    """A worker's node and its queues; with `is_delayed`, a message arrives only when the worker waits for it."""

    between_gpus = False

    def __init__(self, network, rank, size, roster):
        self.network = network
        self.rank = rank
        self.size = size
        self.crew = SimpleNamespace(roster=roster)
        self.is_delayed = False
        self.calls = 0
        self._series = 0
        self._hops = 0

    async def compute(self, function, *arguments, donate=False):
        return function(*arguments)

    def spawn(self, call):
        @coroutine
        def resume():
            try:
                while True:
                    yield call.send(None)
            except StopIteration as end:
                return end.value

        call.send(None)
        return resume()

    def count_call(self):
        self.calls += 1

    def begin_series(self):
        self._series += 1

    def send(self, rank, data):
        self.network.queues[self._series, self.rank, rank].append(bytearray(data))

    def list_queued(self, rank):
        return self.network.queues[self._series, rank, self.rank]

    def has_message(self, rank):
        return bool(self.list_queued(rank)) and not self.is_delayed

    async def _receive_queued(self, rank):
        return self.list_queued(rank).popleft()

    def _open_queues(self):
        return self

    def _open_hops(self, ranks=None):
        ranks = ranks or range(self.size)

        @coroutine
        def start(parts, combine, like, lane, wait):
            wait()
            self.count_call()
            self._hops += 1
            calls = self.network.hops[self._hops]
            calls[self.rank] = SimpleNamespace(parts=parts, combine=combine, result=None)
            if len(calls) == len(ranks):
                for position, rank in enumerate(ranks):
                    calls[rank].result = calls[rank].combine([calls[each].parts[position] for each in ranks])
            yield
            while len(calls) < len(ranks):
                yield
            return [calls[each].result for each in ranks]

        return start
