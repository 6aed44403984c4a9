"""The two ways in which streaming workers exchange a fragment: directly, or through the owner of each shard."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from quorate.core.layout import Layout
from quorate.core.messages import Message, Ragged
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, leaves
from quorate.exchange.collectives.common.two_hops import are_hops_connected, open_hops
from quorate.exchange.exchange import Exchange
from quorate.programs.local_steps.agreement import measure_agreement
from quorate.programs.local_steps.change_buckets import ChangeBucket, make_bucket
from quorate.programs.local_steps.fragments import Fragment, Outgoing


class Sent(NamedTuple):
    """This worker's change of a fragment.

    Args:
        contexts: Those of the buckets.
        stretch: The factor by which the change of the parameters is too long.
    """

    fragment: Fragment
    change: Outgoing
    contexts: list[StepContext]
    stretch: float

    def iterate(self) -> Iterator[tuple[ChangeBucket, Message, StepContext]]:
        """Yield each bucket with its message, which may be read after `wait`, and its context."""
        return zip(self.fragment, self.change.messages, self.contexts, strict=True)

    def get_stretch(self, bucket: ChangeBucket) -> float:
        """Return the factor by which the change of a bucket is too long."""
        return 1.0 if bucket.has_statistics else self.stretch

    def wait(self) -> None:
        """Block until the messages are complete; any thread may call this."""
        if self.contexts:
            self.fragment.wait_and_check(self.change, self.contexts[0])
        else:  # a fragment without entries still carries a note
            self.change.wait()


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
        self, fragment: int, sent: Sent, shares: Sequence[float], residuals: Tree, note: Tensor | None
    ) -> Awaitable[Outcome]:
        """Start the round of a fragment, in which the workers have the weights `shares`.

        Args:
            note: A few numbers (k,) in float64 and in host memory, which all workers get.
                They may be read after `sent.wait`.
        """


class AllGather:
    """Each worker sends its change to all others: one latency, but n - 1 times the bytes.

    Args:
        measures: Whether to measure the agreement.
        in_script: Whether a script's own loop computes meanwhile.
    """

    def __init__(self, node: Node, measures: bool, in_script: bool = False) -> None:
        self._node = node
        self._measures = measures
        # The thread of the hops waits for a GPU's messages, so the host goes on, and NCCL stays free for the script.
        # On a CPU, gloo's thread would interrupt the script for each packet.
        self._start_hops = open_hops(node) if in_script or getattr(node, "between_gpus", False) else None

    def start(
        self, fragment: int, sent: Sent, shares: Sequence[float], residuals: Tree, note: Tensor | None
    ) -> Awaitable[Outcome]:
        """Start the round of a fragment."""
        return self._node.spawn(self._run(fragment, sent, shares, note))

    async def _run(self, fragment: int, sent: Sent, shares: Sequence[float], note: Tensor | None) -> Outcome:
        outgoing = [
            self._append(bucket, message, sent.get_stretch(bucket), None if number else note)
            for number, (bucket, message, _) in enumerate(sent.iterate())
        ]
        is_ragged = any(isinstance(like, Ragged) for _, like in outgoing)
        if self._start_hops is None or is_ragged or not are_hops_connected(self._node):
            sent.wait()
            calls = [self._node.all_gather(message, like) for message, like in outgoing]
            return self._read([await each for each in calls], sent, shares, note is not None)
        outcomes = []

        def read(received: list[Message]) -> Message:
            readers = [iter(each) for each in received]
            gathered = [[tuple(next(reader) for _ in like) for reader in readers] for _, like in outgoing]
            outcomes.append(self._read(gathered, sent, shares, note is not None))
            return ()  # there is no second hop

        joined = tuple(tensor for message, _ in outgoing for tensor in message)
        await self._start_hops([joined] * len(shares), read, [()] * len(shares), fragment, sent.wait)
        return outcomes[0]

    def _read(self, gathered: Sequence[list[Message]], sent: Sent, shares: Sequence[float], has_note: bool) -> Outcome:
        """Return the outcome, given all workers' messages of each bucket, by rank."""
        notes = []
        received: list[tuple[Sequence[Message], list[float]]] = []
        agreement = []
        for number, (bucket, _, context) in enumerate(sent.iterate()):
            messages = gathered[number]
            if has_note and not number:
                notes = [each[-1] for each in messages]
                messages = [type(each)(each[:-1]) for each in messages]
            stretches = [sent.get_stretch(bucket)] * len(shares)
            if self._measures:
                stretches = [float(each[-1]) for each in messages]
                messages = [type(each)(each[:-1]) for each in messages]
            if self._measures and not bucket.has_statistics:
                agreement.append(measure_agreement(bucket, _list_terms(messages, shares, context)))
            received.append((messages, [share / each for share, each in zip(shares, stretches, strict=True)]))

        def merge(local: Tensor, average: Tensor) -> None:
            sent.fragment.merge(local, average, received, sent.change, sent.contexts)

        return Outcome(merge, agreement, {}, notes)

    def _append(
        self, bucket: ChangeBucket, message: Message, stretch: float, note: Tensor | None
    ) -> tuple[Message, Message]:
        """Return a message with the numbers that travel with it, and its template."""
        like = bucket.template
        if self._measures:  # different processors may round the agreement differently, but the average must be equal
            number = torch.tensor([stretch], dtype=torch.float64, device=message[0].device)
            message = type(message)((*message, number))
            like = type(like)((*like, number.to("meta")))
        if note is not None:
            message = type(message)((*message, note.to(message[0].device)))
            like = type(like)((*like, note.to("meta")))
        return message, like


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

    def list_shards(self, fragment: Fragment, owner: int) -> list[tuple[int, ChangeBucket]]:
        """Return a worker's shards of a fragment's parameters, each after the position of its bucket."""
        shards = enumerate(self._get_shards(each)[owner] for each in fragment)
        return [(position, each) for position, each in shards if each is not None and not each.has_statistics]

    def add_late(
        self,
        fragment: Fragment,
        messages: Sequence[Message],
        weight: float,
        residuals: dict[str, Tensor],
        at: StepContext,
    ) -> dict[str, Tensor]:
        """Return residuals by which a further change of this worker's shards joins the fragment's next mean."""
        sums = {}
        for (_, shard), message in zip(self.list_shards(fragment, self._node.rank), messages, strict=True):
            sums[_name(shard)] = _copy_residual(shard, residuals.get(_name(shard)))
            shard.add(sums[_name(shard)], [(message, weight, at)])
        return sums

    def start(
        self, fragment: int, sent: Sent, shares: Sequence[float], residuals: Tree, note: Tensor | None
    ) -> Awaitable[Outcome]:
        """Start the round of a fragment."""
        return self._node.spawn(self._run(fragment, sent, shares, dict(leaves(residuals)), note))

    async def _run(
        self,
        fragment: int,
        sent: Sent,
        shares: Sequence[float],
        residuals: dict[str, Tensor],
        note: Tensor | None,
    ) -> Outcome:
        parts: list[Message] = [() for _ in shares]
        for bucket, message, _ in sent.iterate():
            message = tuple(each.cpu() for each in message)  # those of a simulated worker may be on a GPU
            for rank, shard in enumerate(self._get_shards(bucket)):
                if shard is not None:
                    parts[rank] += bucket.cut(message, shard.place)
        new_residuals: dict[str, Tensor] = {}

        def combine(received: list[Message]) -> Message:
            """Return the means of this worker's shards, followed by their agreement and the note in one tensor."""
            readers = [iter(each) for each in received]
            result: Message = ()
            agreement = torch.zeros(2, dtype=torch.float64, device="cpu")
            for bucket, _, context in sent.iterate():
                shard = self._get_shards(bucket)[self._node.rank]
                if shard is None:
                    continue
                messages = [tuple(next(reader) for _ in shard.template) for reader in readers]
                if self._measures and not shard.has_statistics:
                    agreement += measure_agreement(shard, _list_terms(messages, shares, context))
                terms = _list_terms(messages, [each / sent.get_stretch(bucket) for each in shares], context)
                mean, new_residuals[_name(shard)] = _encode_mean(shard, terms, residuals.get(_name(shard)), context)
                result += mean
            return (*result, agreement if note is None else torch.cat([agreement, note]))

        length = 2 if note is None else 2 + len(note)
        like = [(*each, torch.empty(length, dtype=torch.float64, device="cpu")) for each in parts]
        results = await self._start_hops(parts, combine, like, fragment, sent.wait)

        def merge(local: Tensor, average: Tensor) -> None:
            readers = [iter(each) for each in results]
            means = []
            for bucket, message, _ in sent.iterate():
                owners = [each for each, shard in zip(readers, self._get_shards(bucket), strict=True) if shard]
                means.append(tuple(torch.cat([next(each) for each in owners]) for _ in message))
            sent.fragment.merge_answer(local, average, means, sent.change, sent.contexts)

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
    total = _copy_residual(shard, residual)
    shard.add(total, terms)
    message = shard.encode_values(total, context)
    shard.add(total, [(message, -1.0, context)])
    return message, total


def _copy_residual(shard: ChangeBucket, residual: Tensor | None) -> Tensor:
    if residual is None:
        return torch.zeros(shard.place.stop - shard.place.start, dtype=shard.dtype, device="cpu")
    return residual.to("cpu", shard.dtype, copy=True)  # a checkpoint may be reading it
