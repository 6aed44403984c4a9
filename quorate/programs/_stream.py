"""The fragments of a model that a worker of `streaming_sgd` has in transit."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core._flat_views import FlatView, materialize, write_slice
from quorate.core._precision import widen
from quorate.core.errors import QuorateError
from quorate.core.messages import Message
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.codecs._properties import get_final_codec, load_cpu_kernels
from quorate.exchange.exchange import Exchange, Weights
from quorate.programs._change_buckets import ChangeBucket, make_bucket
from quorate.training.training import Training

_BUCKET = 1 << 21  # entries, at most; this bounds the memory of a codec without kernels


class _InTransit(NamedTuple):
    """The exchange of a fragment, with this worker's message and the gathered ones for each bucket.

    Args:
        step: The number of steps done when it was sent.
    """

    step: int
    shares: Sequence[float]
    sent: list[Message]
    gathered: list[Awaitable[list[Message]]]


def can_stream(parameters: Tensor) -> bool:
    """Return whether each entry of the parameters (d,) has memory of its own, so that a merge changes it once."""
    return not (isinstance(parameters, FlatView) and parameters.has_shared_entries)


def find_stretch(fragments: int, overlap: int, lookahead: float) -> float:
    """Return the factor of the local steps that puts a worker `lookahead` steps ahead, on average."""
    return 1 + lookahead / (fragments / 2 + overlap)


def _divide(start: int, stop: int, count: int) -> list[slice]:
    """Return `count` slices of nearly equal lengths."""
    ends = [start + (stop - start) * number // count for number in range(count + 1)]
    return [slice(*each) for each in pairwise(ends)]


class Stream:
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
        if not can_stream(local):
            raise QuorateError(
                "`streaming_sgd` can't train parameters that share their memory",
                "tie them by using one `nn.Parameter` in both places, or use `local_sgd`",
            )
        self._node = node
        self._stretch = stretch
        self._rand = training.rand
        self.local = local
        self.average = widen(materialize(average))
        load_cpu_kernels(exchange.codec, local)
        self._layout = training.layout
        self._exchange = exchange
        self._fragments = self._make_fragments(fragments, exchange)
        self._in_transit: dict[int, _InTransit] = {}  # by fragment, oldest first

    def _make_fragments(self, count: int, exchange: Exchange) -> list[list[ChangeBucket]]:
        """Return the buckets of each fragment."""
        like = torch.empty(0, dtype=self.average.dtype, device=self.local.device)
        layout = self._layout
        trained = layout.parameters.numel
        fragments = []
        for fragment in _divide(0, trained, count):
            buckets = -(-(fragment.stop - fragment.start) // _BUCKET)
            places = _divide(fragment.start, fragment.stop, buckets) if buckets else []
            fragments.append([make_bucket(place, layout, exchange, like) for place in places])
        if layout.buffers:
            fragments[-1].append(make_bucket(slice(trained, layout.numel), layout, exchange, like))
        return fragments

    def _make_context(self, step: int, bucket: ChangeBucket) -> StepContext:
        return StepContext(step, self._node.rank, self._node.size, self._rand.fold("bucket", bucket.place.start))

    def send(self, fragment: int, step: int, weights: Weights, sent: list[Message] | None = None) -> None:
        """Start the exchange of a fragment that is not in transit.

        Args:
            step: The number of steps done.
            sent: This worker's messages, if they have been encoded before.
        """
        shares = weights or [1 / self._node.size] * self._node.size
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

    async def merge(self, sent_until: int) -> None:
        """Wait for the fragments that were sent after at most `sent_until` steps, and merge them."""
        for fragment, exchange in list(self._in_transit.items()):
            if exchange.step <= sent_until:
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

    async def average_all(self, step: int, weights: Weights) -> None:
        """Give all workers the same parameters, by one more exchange of each fragment; two are in transit at a time."""
        await self.merge(step - 1)
        while self._in_transit:  # a loop has sent this after its last step, and may have changed the model since
            _, exchange = self._in_transit.popitem()
            for each in exchange.gathered:
                await each
        usual = self._fragments
        count = len(usual)
        final = replace(self._exchange, codec=get_final_codec(self._exchange.codec))
        self._fragments = self._make_fragments(count, final)
        self.send(0, step, weights)
        for fragment in range(count):
            if fragment + 1 < count:
                self.send(fragment + 1, step, weights)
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

    def send_again(self, shared: Tree, own: Tree) -> None:
        """Restart the exchanges that were in transit at a checkpoint.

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
            self.send(int(name), steps[name], shares, messages if all(messages) else None)

    def _read_message(self, sent: Tree, fragment: str, number: int, bucket: ChangeBucket) -> Message:
        """Return a message of `own_state`; an empty one if it is missing."""
        saved = branch(sent, f"{fragment}_{number}")
        tensors = [leaf(saved, str(index)).to(self.local.device) for index in range(len(saved))]
        return type(bucket.template)(tensors)
