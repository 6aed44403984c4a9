"""A process group within this process. Its ranks are threads that take turns in a fixed order, so nothing races."""

from __future__ import annotations

import contextvars
import itertools
import threading
from collections import defaultdict
from contextlib import contextmanager
from functools import partial

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.join import Join

from quorate.core.global_generators import seed_all_temporarily
from quorate.core.program_traits import Traits
from quorate.engines.processes.coroutines import completed_work, drive
from quorate.exchange.codec_candidates import build_candidate
from quorate.exchange.exchange import Exchange
from quorate.loops.group import replicated_model
from quorate.loops.group.training_loop import DistributedLoop
from quorate.loops.node.replicas import Replicas
from quorate.loops.script import search
from quorate.loops.step import watched
from quorate.programs.local_sgd import local_sgd
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.training.optimizer_trial import Behaviour
from quorate.training.sync_periods.every import every

ROUNDED = Exchange(codec=build_candidate("bf16"))
"""An exchange that is exact for small integers, and with which `local_sgd` keeps its last average."""


class _Turns:
    """Lets one rank run at a time, with its own state of torch's generator."""

    def __init__(self, size):
        self.size = size
        self.running = list(range(size))
        self.gates = [threading.Semaphore(rank == 0) for rank in range(size)]
        self._posted = defaultdict(dict)
        self._idle_turns = 0
        self.positions = {}

    def wake_next(self, rank):
        if self.running:
            self.gates[min(self.running, key=lambda each: (each - rank - 1) % self.size)].release()

    def meet(self, rank, key, value, patience):
        """Return the values by rank, once all have posted theirs or nothing has happened for `patience` rounds."""
        posted = self._posted[key]
        assert rank not in posted, f"rank {rank} uses {key!r} twice"
        posted[rank] = value
        self._idle_turns = 0
        while len(posted) < self.size and self._idle_turns < patience * self.size:
            self._idle_turns += 1
            self.pause(rank)
        return posted

    def pause(self, rank):
        state = torch.get_rng_state()
        self.wake_next(rank)
        self.gates[rank].acquire()
        torch.set_rng_state(state)


class Rank:
    """Stands in for `ProcessNode`; each call is complete when it returns."""

    device = torch.device("cpu")
    pads_ragged = False
    _store = None
    _are_positions_requested = False

    def __init__(self, turns, rank):
        self._turns = turns
        self.rank = rank
        self.size = turns.size
        self.calls = 0
        self.replicas = Replicas(self, self.device)

    @property
    def progress(self):
        return 1, self.calls

    def _gather(self, value):
        self.calls += 1
        found = self._turns.meet(self.rank, self.calls, value, patience=4)
        assert len(found) == self.size, f"only the ranks {sorted(found)} make call {self.calls}"
        return [found[rank] for rank in range(self.size)]

    def _gather_numbers(self, numbers):
        return torch.stack(self._gather(numbers.clone()))

    def all_gather(self, message, like=None):
        return completed_work(self._gather(tuple(each.clone() for each in message)))

    def _broadcast(self, tensor):
        return completed_work(tensor.copy_(self._gather(tensor.clone())[0]))

    def all_reduce(self, tensor, weight=1):
        first, *others = self._gather(tensor * weight)
        return completed_work(tensor.copy_(sum(others, first)))

    def compare_with_peers(self, what, value):
        found = self._turns.meet(self.rank, what, value, patience=2)
        return {rank: found.get(rank) for rank in range(self.size)}

    @contextmanager
    def _share_position(self, describe):
        self._turns.positions[self.rank] = describe
        yield

    def _request_positions(self):
        pass

    _report_position = _request_positions

    def _post_to_peers(self, key, text):
        self._turns.meet(self.rank, key, text, patience=0)

    def _watch_peers(self, key, text, what):
        texts = self._turns.meet(self.rank, key, text, patience=0)
        for _ in range(1000):
            yield dict(texts), {rank: describe() for rank, describe in self._turns.positions.items()}
            self._turns.pause(self.rank)
        raise AssertionError(f"only the ranks {sorted(texts)} come to {what}")

    def compute(self, function, *args, samples=0, donate=False):
        return completed_work(function(*args))

    def spawn(self, coroutine):
        return completed_work(drive(coroutine))

    def now(self):
        return 0.0

    def commit(self, *_):
        pass


def run_ranks(script, size=2):
    """Return each rank's `script(node)`. All begin with the seed 5, and an optimizer may declare its `behaviour`."""
    turns = _Turns(size)
    results = [None] * size
    errors = []

    def run(rank):
        turns.gates[rank].acquire()
        try:
            torch.default_generator.manual_seed(5)
            results[rank] = script(Rank(turns, rank))
        except BaseException as error:
            errors.append(error)
        turns.running.remove(rank)
        turns.wake_next(rank)

    with pytest.MonkeyPatch.context() as patch, seed_all_temporarily(0):
        patch.setattr(replicated_model, "require_same_model", lambda model, node: None)
        patch.setattr(search, "_list_instances", lambda base: [])
        patch.setattr(watched, "try_optimizer", lambda optimizer: getattr(optimizer, "behaviour", Behaviour()))
        for name in ("__enter__", "__exit__", "notify_join_context"):  # one rank may restore what another has patched
            patch.setattr(Join, name, vars(Join)[name])
        threads = [
            threading.Thread(target=contextvars.copy_context().run, args=(run, rank), daemon=True)
            for rank in range(size)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    if errors:
        raise errors[0]
    return results


class Point(nn.Module):
    """Two numbers that begin at 0."""

    def __init__(self):
        super().__init__()
        self.x = nn.Parameter(torch.zeros(1))
        self.y = nn.Parameter(torch.zeros(1))

    def forward(self, distance):
        return -distance * (self.x + self.y).sum()


class Worker:
    """A script whose steps move a `Point` by 1 on rank 0, by 3 on rank 1, and so on."""

    def __init__(self, node, optimizer=torch.optim.SGD):
        self.node = node
        self.rank = node.rank
        self.model = Point()
        self.optimizer = optimizer(self.model.parameters(), lr=1.0)

    def open(self, program=synchronous_sgd, optimizers=None, **settings):
        loop = DistributedLoop(self.model, optimizers or self.optimizer, program, self.node, **settings)
        self.loop = loop
        self.script = loop._script
        self.transport = loop._group
        self.training = self.transport.loops[0].training
        return loop

    def make_two_optimizers(self):
        return [torch.optim.SGD([each], lr=1.0) for each in self.model.parameters()]

    def backward(self):
        self.model.zero_grad()
        self.model(1 + 2 * self.rank).backward()

    def step(self, count=1):
        for _ in range(count):
            self.backward()
            self.optimizer.step()

    def load(self, **values):
        self.model.load_state_dict({name: torch.tensor([each]) for name, each in values.items()}, strict=False)

    @property
    def x(self):
        return self.model.x.item()

    @property
    def y(self):
        return self.model.y.item()


def run_workers(script, size=2, optimizer=torch.optim.SGD):
    """Return each rank's `script(worker)`."""
    return run_ranks(lambda node: script(Worker(node, optimizer)), size)


def average_every(steps):
    return partial(local_sgd, period=partial(every, tau=steps))


def make_program(after_step=lambda training, parameters: None, **traits):
    """Return a program that never communicates; its `starts` lists the steps from which rank 0 has started it."""

    async def program(node, training, exchange, *, optimizer, steps, overlap=0):
        done, _, _ = node.restore({}, {})
        if node.rank == 0:
            program.starts.append(done)
        parameters = training.initial()
        for step in itertools.count(done + 1):
            loss, gradient = await node.compute(training.gradient, parameters, None)
            parameters, _ = await node.compute(optimizer.update(training.layout), parameters, gradient, {})
            node.commit(step, loss, {}, {})
            after_step(training, parameters)

    program.traits = Traits(**{"steps_locally": True, "resumable_in_loop": True, **traits})
    program.starts = []
    return program
