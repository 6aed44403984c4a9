"""Averages the changes of parameters; workers may apply the average some steps later, keeping their progress.

Source: Shen, Xu, Liu, Chen and Cheng, "Faster distributed deep net training: computation and communication decoupled
stochastic gradient descent", IJCAI 2019, algorithm 1.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from quorate.core._flat_views import materialize, read_slice, write_slice
from quorate.core.errors import RecipeError
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.exchange import Weights
from quorate.programs._transfer import Transfer, assign
from quorate.training.training import Training


def require_valid_overlap(overlap: int) -> None:
    """Validate that `overlap` is not negative.

    Raises:
        RecipeError: if it is negative.
    """
    if overlap < 0:
        raise RecipeError(f"`overlap` is a number of steps, at least 0; got {overlap}", "overlap = 5")


def initial_average_state(initial: Tensor, overlap: int) -> Mapping[str, Tensor | Tree]:
    """Return the initial shared state of a `DelayedAverage`, which is equal on all workers."""
    return {"average": initial, "coming": {}} if overlap else {"average": initial}


class DelayedAverage:
    """One worker's side of a parameter average that is exchanged in the background and applied later.

    Args:
        transfer: the exchange of the parameters' changes, with the codec's state.
        overlap: local steps between a synchronisation and its result.
        device: where the last average is kept.
        shared: the program's state that is equal on all workers, including that of `initial_average_state`.
        own: the program's state for this worker.
    """

    def __init__(
        self,
        node: Node,
        training: Training,
        transfer: Transfer,
        overlap: int,
        device: torch.device,
        shared: Tree,
        own: Tree,
    ) -> None:
        """Restore the last average and any pending one from the committed state."""
        self._node = node
        self._training = training
        self._transfer = transfer
        self._overlap = overlap
        self._average = materialize(leaf(shared, "average"), device)
        self._started: int | None = None
        self._sent: Tensor | None = None
        """This worker's parameters at the start of the pending average."""
        saved = branch(shared, "coming")
        if overlap and saved:
            self._started = int(leaf(saved, "step"))
            self._sent = leaf(own, "sent").to(device)
            transfer.restore(leaf(saved, "change"))

    def start(self, parameters: Tensor, done: int, weights: Weights) -> None:
        """Start averaging the workers' parameters (d,) in the background; no other average may be pending."""
        context = StepContext(done - 1, self._node.rank, self._node.size, self._training.rand)
        self._started = done
        if self._overlap:
            self._sent = read_slice(parameters, slice(0, len(parameters)), torch.empty_like(self._average))
        self._transfer.start(partial(self._read_change, parameters), context, weights, overlaps=self._overlap > 0)

    def _read_change(self, parameters: Tensor, place: slice, out: Tensor) -> Tensor:
        """Write a slice of the parameters less the last average into `out`."""
        return read_slice(parameters, place, out).sub_(self._average[place].to(out.device))

    async def apply_if_due(self, parameters: Tensor, done: int, now: bool) -> Tensor:
        """Return this worker's parameters (d,), which are donated, with the pending average applied if it is due.

        Args:
            now: whether to apply a pending average at once, regardless of the overlap.
        """
        if self._started is None or (not now and done < self._started + self._overlap):
            return parameters
        async for place, change in self._transfer:
            self._average = await self._node.compute(_Addition(place.start), self._average, change, donate=True)
            values = self._average[place].to(change, copy=True)  # the same bits on all workers
            if done > self._started:
                values = self._add_progress(values, parameters, place)
            parameters = await assign(self._node, parameters, place, values)
        self._started = None
        self._sent = None
        return parameters

    async def wait_for_average(self) -> None:
        """Wait for a pending average to arrive, so that no collective is in progress afterwards."""
        await self._transfer.wait()

    def _add_progress(self, average: Tensor, parameters: Tensor, place: slice) -> Tensor:
        """Return a slice of the average plus this worker's progress since the average was started."""
        assert self._sent is not None
        now = read_slice(parameters, place, torch.empty_like(average))
        after = (average - self._sent[place].to(average)).add_(now)
        buffers = self._training.layout.buffers
        if buffers and place.stop == len(parameters):
            tail = slice(-buffers, None)
            is_negative = (after[tail] < 0) & (now[tail] >= 0) & (average[tail] >= 0)  # as no variance may become
            after[tail] = torch.where(is_negative, average[tail], after[tail])
        return after

    def shared_state(self) -> Mapping[str, Tensor | Tree]:
        """Return the state that is equal on all workers, to be committed.

        For a checkpoint, `wait_for_average` must come first.
        """
        if not self._overlap:
            return {"average": self._average}
        coming = {}
        if self._transfer.has_arrived:
            coming = {"step": torch.tensor(self._started), "change": self._transfer.join()}
        return {"average": self._average, "coming": coming}

    def own_state(self) -> Mapping[str, Tensor | Tree]:
        """Return this worker's state besides its parameters and the codec's state, to be committed."""
        if self._sent is None:
            return {}
        return {"sent": self._sent}


@dataclass(frozen=True)
class _Addition:
    """Adds a change to the entries from `start` on, in place; simulated workers share the result of equal ones."""

    start: int

    def __call__(self, average: Tensor, change: Tensor) -> Tensor:
        place = slice(self.start, self.start + len(change))
        return write_slice(average, place, average[place].to(change).add_(change))
