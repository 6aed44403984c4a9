"""The two ways in which streaming workers exchange a fragment: directly, or through the owner of each shard."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from itertools import pairwise
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from quorate.core.layout import Layout
from quorate.core.messages import Message
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, leaves
from quorate.exchange.collectives._two_hops import open_hops
from quorate.exchange.exchange import Exchange
from quorate.programs._local_steps.change_buckets import ChangeBucket, make_bucket
from quorate.programs._local_steps.step_lengths import measure_agreement


class Sent(NamedTuple):
    """This worker's change of a bucket.

    Args:
        stretch: The factor by which the change is too long.
    """

    bucket: ChangeBucket
    message: Message
    context: StepContext
    stretch: float


class Outcome(NamedTuple):
    """A round that has arrived.

    Args:
        merge: Applies it to a worker's parameters (d,) and the average (d,), in place.
        agreement: The results of `measure_agreement`, if the route measures it.
        residuals: This worker's new residuals, by name.
        notes: Each worker's note, if the round has any.
    """

    merge: Callable[[Tensor, Tensor], None]
    agreement: list[Tensor]
    residuals: dict[str, Tensor]
    notes: list[Tensor]


class Route(Protocol):
    """Carries rounds. A round has no effect until its outcome is used, so it can be dropped or sent again."""

    def start(
        self, fragment: int, sent: Sequence[Sent], shares: Sequence[float], residuals: Tree, note: Tensor | None
    ) -> Awaitable[Outcome]:
        """Start the round of a fragment, in which the workers have the weights `shares`.

        Args:
            note: A few numbers (k,) in float64 and in host memory, which all workers get.
        """


class AllGather:
    """Each worker sends its change to all others: one latency, but n - 1 times the bytes.

    Args:
        measures: Whether to measure the agreement.
    """

    def __init__(self, node: Node, measures: bool) -> None:
        self._node = node
        self._measures = measures

    def start(
        self, fragment: int, sent: Sequence[Sent], shares: Sequence[float], residuals: Tree, note: Tensor | None
    ) -> Awaitable[Outcome]:
        """Start the round of a fragment."""
        return self._node.spawn(self._run(sent, shares, note))

    async def _run(self, sent: Sequence[Sent], shares: Sequence[float], note: Tensor | None) -> Outcome:
        calls = [self._gather(each, note if each is sent[0] else None) for each in sent]
        notes = []
        received: list[tuple[Sequence[Message], list[float]]] = []
        agreement = []
        for own, call in zip(sent, calls, strict=True):
            messages = await call
            if note is not None and own is sent[0]:
                notes = [each[-1] for each in messages]
                messages = [type(each)(each[:-1]) for each in messages]
            stretches = [own.stretch] * len(shares)
            if self._measures:
                stretches = [float(each[-1]) for each in messages]
                messages = [type(each)(each[:-1]) for each in messages]
            if self._measures and not own.bucket.has_statistics:
                agreement.append(measure_agreement(own.bucket, _list_terms(messages, shares, own.context)))
            received.append((messages, [share / each for share, each in zip(shares, stretches, strict=True)]))

        def merge(local: Tensor, average: Tensor) -> None:
            for own, (messages, weights) in zip(sent, received, strict=True):
                own.bucket.merge(local, average, messages, weights, own.context)

        return Outcome(merge, agreement, {}, notes)

    def _gather(self, own: Sent, note: Tensor | None) -> Awaitable[list[Message]]:
        message, like = own.message, own.bucket.template
        if self._measures:  # different processors may round the agreement differently, but the average must be equal
            stretch = torch.tensor([own.stretch], dtype=torch.float64, device=message[0].device)
            message = type(message)((*message, stretch))
            like = type(like)((*like, stretch.to("meta")))
        if note is not None:
            message = type(message)((*message, note.to(message[0].device)))
            like = type(like)((*like, note.to("meta")))
        return self._node.all_gather(message, like)


class ReduceScatter:
    """Each worker averages one shard of all changes, and sends the encoded mean to all others.

    That takes two latencies, and less than twice a change's bytes. The owner of a shard keeps what the codec has left
    out of the mean, and adds it to the next one.

    Args:
        measures: Whether to measure the agreement.
    """

    def __init__(self, node: Node, layout: Layout, on_coding: Callable[[float], None] | None, measures: bool) -> None:
        self._node = node
        self._layout = layout
        self._on_coding = on_coding
        self._measures = measures
        self._start_hops = open_hops(node)
        self._shards: dict[ChangeBucket, list[ChangeBucket | None]] = {}

    def _get_shards(self, bucket: ChangeBucket) -> list[ChangeBucket | None]:
        """Return each worker's shard of a bucket, in host memory; None if there are too few blocks."""
        if bucket not in self._shards:
            place, block, size = bucket.place, bucket.block, self._node.size
            assert block is not None
            blocks = -(-(place.stop - place.start) // block)
            starts = [place.start + blocks * rank // size * block for rank in range(size)]
            exchange = Exchange(bucket.codec, on_coding=self._on_coding)
            like = torch.empty(0, dtype=bucket.dtype, device="cpu")
            self._shards[bucket] = [
                make_bucket(slice(start, stop), self._layout, exchange, like) if start < stop else None
                for start, stop in pairwise([*starts, place.stop])
            ]
        return self._shards[bucket]

    def list_residuals(self, buckets: Sequence[ChangeBucket]) -> list[str]:
        """Return the names of this worker's residuals of some buckets."""
        shards = (self._get_shards(each)[self._node.rank] for each in buckets)
        return [_name(each) for each in shards if each is not None]

    def start(
        self, fragment: int, sent: Sequence[Sent], shares: Sequence[float], residuals: Tree, note: Tensor | None
    ) -> Awaitable[Outcome]:
        """Start the round of a fragment."""
        return self._node.spawn(self._run(fragment, sent, shares, dict(leaves(residuals)), note))

    async def _run(
        self,
        fragment: int,
        sent: Sequence[Sent],
        shares: Sequence[float],
        residuals: dict[str, Tensor],
        note: Tensor | None,
    ) -> Outcome:
        parts: list[Message] = [() for _ in shares]
        for own in sent:
            message = tuple(each.cpu() for each in own.message)
            for rank, shard in enumerate(self._get_shards(own.bucket)):
                if shard is not None:
                    parts[rank] += own.bucket.cut(message, shard.place)
        new_residuals: dict[str, Tensor] = {}

        def combine(received: list[Message]) -> Message:
            """Return the means of this worker's shards, followed by their agreement and the note in one tensor."""
            readers = [iter(each) for each in received]
            result: Message = ()
            agreement = torch.zeros(2, dtype=torch.float64, device="cpu")
            for own in sent:
                shard = self._get_shards(own.bucket)[self._node.rank]
                if shard is None:
                    continue
                messages = [tuple(next(reader) for _ in shard.template) for reader in readers]
                if self._measures and not shard.has_statistics:
                    agreement += measure_agreement(shard, _list_terms(messages, shares, own.context))
                terms = _list_terms(messages, [each / own.stretch for each in shares], own.context)
                mean, new_residuals[_name(shard)] = _encode_mean(shard, terms, residuals.get(_name(shard)), own.context)
                result += mean
            return (*result, agreement if note is None else torch.cat([agreement, note]))

        length = 2 if note is None else 2 + len(note)
        like = [(*each, torch.empty(length, dtype=torch.float64, device="cpu")) for each in parts]
        results = await self._start_hops(parts, combine, like, fragment)

        def merge(local: Tensor, average: Tensor) -> None:
            readers = [iter(each) for each in results]
            for own in sent:
                owners = [each for each, shard in zip(readers, self._get_shards(own.bucket), strict=True) if shard]
                mean = tuple(torch.cat([next(each) for each in owners]).to(local.device) for _ in own.message)
                own.bucket.merge_answer(local, average, mean, own.message, own.context)

        notes = [] if note is None else [each[-1][2:] for each in results]
        return Outcome(merge, [each[-1][:2] for each in results], new_residuals, notes)


def _name(shard: ChangeBucket) -> str:
    return f"{shard.place.start}_{shard.place.stop}"


def _list_terms(
    messages: Sequence[Message], weights: Sequence[float], context: StepContext
) -> list[tuple[Message, float, StepContext]]:
    return [(message, weights[rank], context._replace(rank=rank)) for rank, message in enumerate(messages)]


def _encode_mean(
    shard: ChangeBucket,
    terms: Sequence[tuple[Message, float, StepContext]],
    residual: Tensor | None,
    context: StepContext,
) -> tuple[Message, Tensor]:
    """Return the message of the weighted sum of changes plus a residual (n,), and the new residual."""
    if residual is None:
        total = torch.zeros(shard.place.stop - shard.place.start, dtype=shard.dtype, device="cpu")
    else:
        total = residual.to("cpu", shard.dtype, copy=True)  # a checkpoint may be reading it
    shard.add(total, terms)
    message, _ = shard.encode_change(total.clone(), {}, context)
    shard.add(total, [(message, -1.0, context)])
    return message, total
