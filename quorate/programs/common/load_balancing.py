"""Dynamic load balancing: each step's samples are split by worker speed, so that all workers finish together.

All workers together have as many samples in a step as without it. Each measures how long its local steps take. After
some synchronisations they exchange these times, and divide the samples anew if the slowest one would end clearly
sooner.

Source: Chen, Weng, Wang, Li and Li, "Semi-dynamic load balancing: efficient distributed learning in non-dedicated
environments", SoCC 2020, section 3.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Literal

import torch
from torch import Tensor

from quorate.core.device_time import Mark, _is_reached, mark, seconds_between
from quorate.core.node import Node
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.exchange import Weights
from quorate.training.gradient import Batch
from quorate.training.training import Training

LOAD = "load"
"""The key of the load balancer's state in a program's state tree."""
_STEPS = 4  # that must have been timed, at least, before workers compare their times
_RAREST = 16  # synchronisations between two comparisons, at most
_WORTH = 1.05  # times as long as after a new division, from which on a step is too long


class LoadBalancer:
    """Chooses one worker's batch in each step, sized in proportion to the worker's measured speed.

    Args:
        batch: the mean number of samples per worker and step; "full": all samples.
        active: whether to balance; if not, all workers have batches of one size, and the state is empty.
        shared: the program's state that is equal on all workers; {} at the start.
        own: the program's state for this worker.
    """

    def __init__(
        self, node: Node, training: Training, batch: int | Literal["full"], active: bool, shared: Tree, own: Tree
    ) -> None:
        """Restore the workers' measured speeds and compute their batch sizes, if load balancing applies."""
        self._node, self._training, self._batch = node, training, batch
        self._active = active and node.size > 1 and (batch != "full" or training.any_data)
        self.latest = 0.0
        """The seconds of the last step whose time is known."""
        if not self._active:
            return
        training.batch(node.rank, 0, batch)  # which refuses a size that is no number of samples
        state, times = branch(shared, LOAD), branch(own, LOAD)
        if not state or len(leaf(state, "rates")) != node.size:  # it began with other workers
            state, times = {}, {}
        self._rates: list[float] = leaf(state, "rates").tolist() if state else [1.0] * node.size
        self._drawn: list[int] = leaf(state, "drawn").tolist() if state else [0] * node.size
        when: list[int] = leaf(state, "when").tolist() if state else [0, 1, 1]
        self._since, self._waits, self._interval = when
        self._seconds: list[float] = leaf(times, "seconds").tolist() if times else []
        self._total = training.samples if batch == "full" else batch * node.size
        self._sizes = self._compute_batch_sizes()
        self._began: Mark = 0.0
        self._queued: deque[tuple[Mark, Mark]] = deque()  # the steps that a GPU may not have computed yet
        self._timed = 0

    def _compute_batch_sizes(self) -> list[int]:
        """Return each worker's batch size for the current speeds."""
        return split_by_speed(self._total, self._rates, self._training.smallest_batch)

    def batch(self, step: int) -> Batch:
        """Return this worker's batch of a step, counted from 0."""
        if not self._active:
            return self._training.batch(self._node.rank, step, self._batch)
        drawn = [before + (step - self._since) * size for before, size in zip(self._drawn, self._sizes, strict=True)]
        return self._training.divided_batch(self._node.rank, step, self._sizes, drawn)

    @property
    def sizes(self) -> list[int] | None:
        """The numbers of samples in the workers' batches; None without load balancing."""
        return self._sizes if self._active else None

    @property
    def weights(self) -> Weights:
        """How much each worker counts in an average, so that its expectation is that of equal batches."""
        return self._training.divided_weights(self._sizes) if self._active else self._training.weights

    def _mark(self) -> Mark:
        """Return the present time; a loop only queues work on a GPU, so events tell when that is done."""
        if self._training.script is not None and self._training.initial().is_cuda:
            return mark(self._training.initial().device)
        return self._node.now()

    def begin_step(self) -> None:
        """Note that this worker begins to compute a local step."""
        if self._active:
            self._began = self._mark()

    def end_step(self) -> None:
        """Record the time of that step. The host waits for a GPU only in the first steps, on which `auto` decides."""
        if self._active:
            self._queued.append((self._began, self._mark()))
            self._timed += 1
            self._collect_times(waits=self._timed <= _STEPS)

    def _collect_times(self, waits: bool) -> None:
        while self._queued and (waits or _is_reached(self._queued[0][1])):
            self.latest = seconds_between(*self._queued.popleft())
            self._seconds.append(self.latest)

    def due(self) -> bool:
        """Count a synchronisation, and return whether the workers should compare their times after it."""
        if not self._active:
            return False
        if self._training.as_loop and self._training.smallest_batch > self._total:  # it does not divide its batches
            del self._seconds[:-_RAREST]
            return False
        self._waits -= 1
        return self._waits <= 0 and len(self._seconds) + len(self._queued) >= _STEPS

    async def balance(self, done: int) -> None:
        """Compare the workers' step times, and split the samples anew if that makes steps clearly faster.

        All workers call this after the same synchronisation, with no other collective in progress.

        Args:
            done: number of steps done.
        """
        self._collect_times(waits=True)
        mine = torch.tensor([median(self._seconds)], dtype=torch.float64, device=self._training.initial().device)
        seconds = [float(each) for (each,) in await self._node.all_gather((mine,))]
        self._seconds, self._interval = [], min(2 * self._interval, _RAREST)
        if min(seconds) > 0:
            rates = [size / taken for size, taken in zip(self._sizes, seconds, strict=True)]
            if max(seconds) > _WORTH * self._total / sum(rates):
                self._drawn = [
                    before + (done - self._since) * size for before, size in zip(self._drawn, self._sizes, strict=True)
                ]
                self._since, self._rates, self._interval = done, rates, 1
                self._sizes = self._compute_batch_sizes()
        self._waits = self._interval

    def shared_state(self) -> Mapping[str, Tree]:
        """Return the state that is equal on all workers, to be committed."""
        if not self._active:
            return {}
        return {LOAD: _pack_state(self._rates, self._drawn, [self._since, self._waits, self._interval])}

    def own_state(self) -> Mapping[str, Tree]:
        """Return this worker's state, to be committed."""
        if not self._active:
            return {}
        seconds = self._seconds + [self.latest] * len(self._queued)  # all workers must have equally many
        return {LOAD: {"seconds": torch.tensor(seconds, dtype=torch.float64, device="cpu")}}


def _pack_state(rates: Sequence[float], drawn: Sequence[int], when: Sequence[int]) -> Tree:
    """Pack the workers' speeds, counts of drawn samples, and the rebalancing schedule into a tree of tensors."""
    return {
        "rates": torch.tensor(rates, dtype=torch.float64, device="cpu"),
        "drawn": torch.tensor(drawn, device="cpu"),
        "when": torch.tensor(when, device="cpu"),
    }


def initial_load_state(rates: Sequence[float], done: int, total: int) -> Tree:
    """Return the state for a load balancer that starts after `done` steps with known worker speeds.

    Args:
        rates: samples per second of the workers.
        total: samples of a step, of all workers together.
    """
    return _pack_state(rates, split_by_speed(done * total, [1.0] * len(rates)), [done, 1, 1])


def split_by_speed(total: int, rates: Sequence[float], smallest: int = 1) -> list[int]:
    """Split `total` samples among the workers in proportion to their speeds, and return the batch sizes.

    Args:
        smallest: samples that each worker gets at least, if there are enough.
    """
    smallest = min(smallest, total // len(rates))
    free, left, sizes = set(range(len(rates))), total, [smallest] * len(rates)
    while True:  # who would get too few gets the least, and the others divide the rest
        whole = sum(rates[each] for each in free)
        few = {each for each in free if left * rates[each] < smallest * whole}
        if not few:
            break
        free, left = free - few, left - smallest * len(few)
    given = 0.0
    for each in sorted(free):
        before, given = given, given + left * rates[each] / whole
        sizes[each] = round(given) - round(before)
    return sizes


def weights_at(training: Training, shared: Tree, batch: int | Literal["full"], size: int) -> Weights:
    """Return the workers' averaging weights at a step, from the load balancing state committed there."""
    state: Tree = branch(shared, LOAD)
    if not state:
        return training.weights
    rates: Tensor = leaf(state, "rates")
    total = training.samples if batch == "full" else batch * size
    return training.divided_weights(split_by_speed(total, rates.tolist(), training.smallest_batch))
