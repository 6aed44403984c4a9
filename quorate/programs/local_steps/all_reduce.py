"""The averager of `local_sgd` and `diloco` between workers: the recipe's exchange, one bucket after the other."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor

from quorate.core.flat_views import read_slice, write_slice
from quorate.core.node import Node
from quorate.core.precision import widen
from quorate.core.prng import Rand, StepContext
from quorate.core.trees import Tree
from quorate.exchange.exchange import Weights
from quorate.programs.common.outer_step import OuterStep
from quorate.programs.common.transfer import Transfer, assign
from quorate.programs.local_steps.merges import Merge
from quorate.programs.local_steps.remainders import view_unrounded
from quorate.training.outer_optimizers import OuterOptimizer
from quorate.training.outer_optimizers.sgd import Sgd


@dataclass
class Fragment:
    """A slice of the parameters (d,), with its exchange, the codec's random stream, and the outer optimizer's state."""

    place: slice
    transfer: Transfer
    rand: Rand
    outer_state: Tree = field(default_factory=dict)

    def locate(self, bucket: slice) -> slice:
        """Return the slice of the parameters (d,) that a bucket of this fragment holds."""
        return slice(self.place.start + bucket.start, self.place.start + bucket.stop)


class AllReduceAverager:
    """A worker's parameters, the common model, and the exchanges between them.

    Args:
        local: This worker's parameters (d,).
        common: The common model (d,), on the device that is to keep it. None: the workers average their parameters,
            not their changes, which needs no copy of the model, but allows neither a lossy codec nor overlap.
        buffers: The number of their last entries that are running statistics.
        optimizer: The optimizer that takes the mean change for a negative gradient; None: the change is added.
        overlaps: Whether the training continues during a round.
    """

    def __init__(
        self,
        node: Node,
        fragments: Sequence[Fragment],
        local: Tensor,
        common: Tensor | None,
        buffers: int,
        merge: Merge,
        optimizer: OuterOptimizer | None = None,
        overlaps: bool = False,
    ) -> None:
        self._node = node
        self.fragments = fragments
        self.local = local
        self.rounding: Tree = {}
        """The result of `restore_rounding`, which belongs to this worker's state."""
        self.common = None if common is None else widen(common)
        self._first_buffer = len(local) - buffers
        self.merge = merge
        self._optimizer = optimizer
        self._overlaps = overlaps
        self.weights: Weights = None
        """The workers' weights in the rounds that begin next."""

    @property
    def _unrounded(self) -> Tensor:
        return view_unrounded(self.local, self.rounding)

    def send(self, fragment: int, step: int) -> None:
        """Start to average a fragment."""
        if self._overlaps and self.common is not None:
            self.merge.remember(fragment, self._unrounded, self.fragments[fragment].place, self.common)
        self._start(self.fragments[fragment], step, self._overlaps)

    async def receive(self, fragment: int, sent: int, step: int) -> None:
        """Apply the mean change of a fragment to the common model, and merge that into the worker's parameters."""
        own = self.fragments[fragment]
        own.outer_state = await self._apply(fragment, self._optimizer, own.outer_state, is_late=step > sent)
        self.merge.sent.pop(fragment, None)

    async def finish(self, step: int, in_transit: Collection[int]) -> None:
        """End the open rounds, and average the other fragments."""
        for fragment in in_transit:
            await self.receive(fragment, step, step)
        await self.average([each for each in range(len(self.fragments)) if each not in in_transit], step)

    async def average(self, fragments: Sequence[int], step: int) -> None:
        """Set fragments to the mean of the workers' parameters, without the outer optimizer."""
        for fragment in fragments:
            self._start(self.fragments[fragment], step, overlaps=False)
            await self._apply(fragment, self._optimizer and Sgd(), {}, is_late=False)

    async def wait(self) -> None:
        """Wait for all results in transit, so that no collective is in progress afterwards."""
        for fragment in self.fragments:
            await fragment.transfer.wait()

    def _start(self, fragment: Fragment, step: int, overlaps: bool) -> None:
        context = StepContext(step - 1, self._node.rank, self._node.size, fragment.rand)
        fragment.transfer.start(partial(self._read_update, fragment), context, self.weights, overlaps=overlaps)

    def _read_update(self, fragment: Fragment, bucket: slice, out: Tensor) -> Tensor:
        """Write what this worker sends for a bucket into `out`."""
        place = fragment.locate(bucket)
        read_slice(self._unrounded, place, out)
        if self.common is None:
            return out
        common = self.common[place].to(out.device)
        if self._optimizer is None:
            return out.sub_(common)
        return torch.sub(common, out, out=out)

    async def _apply(self, number: int, optimizer: OuterOptimizer | None, state: Tree, is_late: bool) -> Tree:
        """Apply the result of a round, bucket by bucket, and return the state of the optimizer."""
        fragment = self.fragments[number]
        async for bucket, mean in fragment.transfer:
            place = fragment.locate(bucket)
            buffers = max(0, place.stop - max(place.start, self._first_buffer))
            values = mean
            if self.common is not None:
                if optimizer is None:
                    self.common = await self._node.compute(_Addition(place.start), self.common, mean, donate=True)
                else:
                    step = OuterStep(optimizer, fragment.place.start, fragment.place.stop, buffers, bucket.start)
                    self.common, state = await self._node.compute(step, self.common, mean, state, donate=True)
                assert self.common is not None
                values = self.common[place].to(mean, copy=True)  # the same bits on all workers
            if is_late:
                now = read_slice(self._unrounded, place, torch.empty_like(values))
                values = self.merge(values, now, number, bucket, buffers)
            await self._assign(place, values)
        return state

    async def _assign(self, place: slice, values: Tensor) -> None:
        def write(local: Tensor, rounding: Tree) -> tuple[Tensor, Tree]:
            write_slice(view_unrounded(local, rounding), place, values)
            return local, rounding

        if self.rounding:
            self.local, self.rounding = await self._node.compute(write, self.local, self.rounding, donate=True)
        else:
            self.local = await assign(self._node, self.local, place, values)


@dataclass(frozen=True)
class _Addition:
    """Adds a change to the entries from `start` on, in place; simulated workers share the result of equal ones."""

    start: int

    def __call__(self, common: Tensor, change: Tensor) -> Tensor:
        place = slice(self.start, self.start + len(change))
        return write_slice(common, place, common[place].to(change).add_(change))
