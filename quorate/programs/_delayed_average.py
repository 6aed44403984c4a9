"""Parameter averaging that overlaps with training: workers apply the average some steps later, keeping their progress.

Source: Shen, Xu, Liu, Chen and Cheng, "Faster distributed deep net training: computation and communication decoupled
stochastic gradient descent", IJCAI 2019, algorithm 1.
"""

from __future__ import annotations

from collections.abc import Awaitable, Mapping

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.codecs import State
from quorate.exchange.exchange import Exchange, Weights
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
        overlap: local steps between a synchronisation and its result.
        shared: the program's state that is equal on all workers, including that of `initial_average_state`.
        own: the program's state for this worker.
    """

    def __init__(
        self, node: Node, training: Training, exchange: Exchange, overlap: int, shared: Tree, own: Tree
    ) -> None:
        """Restore the last average, the codec's state and any pending average from the committed state."""
        self._node, self._training, self._exchange, self._overlap = node, training, exchange, overlap
        self._average = leaf(shared, "average")
        self._codec_state: State = branch(own, "exchange")
        self._result: Awaitable[tuple[Tensor, State]] | None = None
        saved = branch(shared, "coming") if overlap else {}
        self._started = int(leaf(saved, "step")) if saved else 0
        self._change: Tensor | None = leaf(saved, "change") if saved else None
        self._sent: Tensor | None = leaf(own, "sent") if saved else None
        """This worker's parameters at the start of the pending average."""

    def start(self, parameters: Tensor, done: int, weights: Weights) -> None:
        """Start averaging the workers' parameters (d,) in the background; no other average may be pending."""
        context = StepContext(done - 1, self._node.rank, self._node.size, self._training.rand)
        change = parameters - self._average
        self._sent, self._started = parameters.clone() if self._overlap else None, done
        self._result = self._node.spawn(self._exchange(self._node, change, self._codec_state, context, weights))

    async def apply_if_due(self, parameters: Tensor, done: int, now: bool) -> Tensor:
        """Return this worker's parameters (d,) after a step, with the pending average applied if it is due.

        Args:
            now: whether to apply a pending average at once, regardless of the overlap.
        """
        travels = self._result is not None or self._change is not None
        due = travels and (now or done >= self._started + self._overlap)
        return await self._apply_average(parameters, done) if due else parameters

    async def wait_for_average(self) -> None:
        """Wait for a pending average to arrive, so that no collective is in progress afterwards."""
        if self._result is not None:
            self._change, self._codec_state = await self._result
            self._result = None

    async def _apply_average(self, parameters: Tensor, done: int) -> Tensor:
        """Wait for the pending average, and return it plus the worker's local progress since it was started."""
        await self.wait_for_average()
        assert self._change is not None
        self._average = await self._node.compute(Tensor.add_, self._average, self._change, donate=True)
        self._change = None
        sent, self._sent = self._sent, None
        if sent is None or done == self._started:
            return self._average.clone()  # the same bits on all workers
        after = parameters + (self._average - sent)
        if buffers := self._training.layout.buffers:
            now, average, found = parameters[-buffers:], self._average[-buffers:], after[-buffers:]
            negative = (found < 0) & (now >= 0) & (average >= 0)  # which a running variance must not become
            found[negative] = average[negative]
        return after

    def shared_state(self) -> Mapping[str, Tensor | Tree]:
        """Return the state that is equal on all workers, to be committed.

        For a checkpoint, `wait_for_average` must come first.
        """
        if not self._overlap:
            return {"average": self._average}
        coming = {} if self._change is None else {"step": torch.tensor(self._started), "change": self._change}
        return {"average": self._average, "coming": coming}

    def own_state(self) -> Mapping[str, Tensor | Tree]:
        """Return this worker's state besides its parameters, to be committed."""
        return {"exchange": self._codec_state, **({"sent": self._sent} if self._sent is not None else {})}
