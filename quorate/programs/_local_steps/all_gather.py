"""The averager of `streaming_sgd` between workers: each gathers the messages of all others."""

from __future__ import annotations

from collections.abc import Awaitable, Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core._flat_views import materialize, write_slice
from quorate.core._precision import widen
from quorate.core.messages import Message, Ragged
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.codecs._properties import get_final_codec, load_cpu_kernels
from quorate.exchange.exchange import Exchange, Weights
from quorate.programs._local_steps.change_buckets import ChangeBucket, make_bucket, make_fragments, require_own_memory
from quorate.training.training import Training


class _InTransit(NamedTuple):
    """The exchange of a fragment, with this worker's message and the gathered ones for each bucket.

    Args:
        step: The number of steps done when it was sent.
    """

    step: int
    shares: Sequence[float]
    sent: list[Message]
    gathered: list[Awaitable[list[Message]]]


class AllGatherAverager:
    """A worker's parameters, the average that is equal on all workers, and the exchanges between them.

    Args:
        local: This worker's parameters (d,).
        average: The average (d,), on the device that is to keep it.
        stretch: The factor by which local steps are too long; the average gets the mean change over that.
    """

    def __init__(
        self,
        node: Node,
        training: Training,
        exchange: Exchange,
        fragments: int,
        local: Tensor,
        average: Tensor,
        stretch: float,
    ) -> None:
        require_own_memory(local)
        self._node = node
        self._stretch = stretch
        self._rand = training.rand
        self.local = local
        self.average = widen(materialize(average))
        load_cpu_kernels(exchange.codec, local)
        self._layout = training.layout
        self._exchange = exchange
        self._fragments = self._make_fragments(fragments, exchange)
        self._in_transit: dict[int, _InTransit] = {}
        self.weights: Weights = None
        """The workers' weights in the rounds that begin next."""

    def _make_fragments(self, count: int, exchange: Exchange) -> list[list[ChangeBucket]]:
        """Return the buckets of each fragment."""
        like = torch.empty(0, dtype=self.average.dtype, device=self.local.device)
        layout = self._layout
        fragments = make_fragments(layout, count, exchange, like)
        if layout.buffers:
            fragments[-1].append(make_bucket(slice(layout.parameters.numel, layout.numel), layout, exchange, like))
        return fragments

    def _make_context(self, step: int, bucket: ChangeBucket) -> StepContext:
        return StepContext(step, self._node.rank, self._node.size, self._rand.fold("bucket", bucket.place.start))

    def send(self, fragment: int, step: int) -> None:
        """Start the exchange of a fragment that is not in transit."""
        self._start(fragment, step, self.weights or [1 / self._node.size] * self._node.size)

    def _start(self, fragment: int, step: int, shares: Sequence[float], sent: list[Message] | None = None) -> None:
        """Start an exchange; `sent` has this worker's messages, if they have been encoded before."""
        exchange = _InTransit(step, shares, [], [])
        for number, bucket in enumerate(self._fragments[fragment]):
            if sent:
                message = sent[number]
            else:
                message = bucket.encode(self.local, self.average, self._make_context(step, bucket))
            exchange.sent.append(message)
            exchange.gathered.append(self._node.spawn(self._gather(message, bucket.template)))
        self._in_transit[fragment] = exchange

    async def _gather(self, message: Message, like: Message) -> list[Message]:
        return await self._node.all_gather(message, like)

    async def receive(self, fragment: int, sent: int, step: int) -> None:
        """Wait for a fragment, and merge it."""
        await self._merge_fragment(fragment)

    async def _merge_fragment(self, fragment: int, *, resets: bool = False) -> None:
        """Merge a fragment; with `resets`, this worker's parameters then take the values of the average."""
        exchange = self._in_transit.pop(fragment)
        received = [await each for each in exchange.gathered]

        def apply(local: Tensor, average: Tensor) -> tuple[Tensor, Tensor]:
            for bucket, messages in zip(self._fragments[fragment], received, strict=True):
                shares = exchange.shares
                if bucket.place.start < self._layout.parameters.numel:  # running statistics have no learning rate
                    shares = [each / self._stretch for each in shares]
                bucket.merge(local, average, messages, shares, self._make_context(exchange.step, bucket))
                if resets:
                    write_slice(local, bucket.place, average[bucket.place])
            return local, average

        self.local, self.average = await self._node.compute(apply, self.local, self.average, donate=True)

    async def finish(self, step: int, in_transit: Collection[int]) -> None:
        """Give all workers the same parameters, by one more exchange of each fragment; two are in transit at a time."""
        for fragment in in_transit:  # a loop has sent this after its last step, and may have changed the model since
            for each in self._in_transit.pop(fragment).gathered:
                await each
        usual = self._fragments
        count = len(usual)
        final = replace(self._exchange, codec=get_final_codec(self._exchange.codec))
        self._fragments = self._make_fragments(count, final)
        self.send(0, step)
        for fragment in range(count):
            if fragment + 1 < count:
                self.send(fragment + 1, step)
            await self._merge_fragment(fragment, resets=True)
        self._fragments = usual

    def shared_state(self) -> Tree:
        """Return the state that is equal on all workers: the average, and which fragments are in transit."""
        coming = {}
        for fragment, exchange in self._in_transit.items():
            shares = torch.tensor(exchange.shares, dtype=torch.float64)
            coming[str(fragment)] = {"step": torch.tensor(exchange.step), "shares": shares}
        return {"average": self.average, "coming": coming}

    def own_state(self) -> Tree:
        """Return this worker's parameters and messages in transit, so that a checkpoint need not wait for those."""
        sent = {}
        for fragment, exchange in self._in_transit.items():
            for number, message in enumerate(exchange.sent):
                sent[f"{fragment}_{number}"] = {str(index): tensor for index, tensor in enumerate(message)}
        return {"parameters": self.local, "sent": sent}

    def send_again(self, shared: Tree, own: Tree) -> dict[int, int]:
        """Restart the exchanges that were in transit at a checkpoint; return the step of each, by fragment.

        A worker that has lost its message sends its present change. With another number of workers, the exchanges are
        dropped, which loses nothing: the next change of a fragment includes them.
        """
        coming = branch(shared, "coming")
        steps = {name: int(leaf(branch(coming, name), "step")) for name in coming}
        for name in sorted(steps, key=steps.__getitem__):
            shares = leaf(branch(coming, name), "shares").tolist()
            if len(shares) != self._node.size:
                continue
            read = partial(self._read_message, branch(own, "sent"), name)
            messages = [read(number, bucket) for number, bucket in enumerate(self._fragments[int(name)])]
            self._start(int(name), steps[name], shares, messages if all(messages) else None)
        return {fragment: each.step for fragment, each in self._in_transit.items()}

    def _read_message(self, sent: Tree, fragment: str, number: int, bucket: ChangeBucket) -> Message:
        """Return a message of `own_state`; an empty one if it is missing, or was made for other buckets."""
        saved = branch(sent, f"{fragment}_{number}")
        tensors = [leaf(saved, str(index)).to(self.local.device) for index in range(len(saved))]
        if not isinstance(bucket.template, Ragged) and _list_shapes(tensors) != _list_shapes(bucket.template):
            tensors = []
        return type(bucket.template)(tensors)


def _list_shapes(tensors: Sequence[Tensor]) -> list[torch.Size]:
    return [each.shape for each in tensors]
