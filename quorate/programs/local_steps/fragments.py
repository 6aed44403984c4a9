"""The buckets of a streamed fragment, which are encoded and merged together.

On a GPU, the messages leave through pinned memory. The host only queues that copy, and whoever sends them waits for it.

One kernel launch serves many buckets. So a GPU can use the buckets of a CPU, and both kinds of worker can share a run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import _RunDiverged
from quorate.core.host_copies import copy_to_device, copy_to_host, mark_copies
from quorate.core.messages import Message
from quorate.core.prng import StepContext
from quorate.programs.local_steps.change_buckets import ChangeBucket
from quorate.programs.local_steps.fused_buckets import LONGEST_CHUNK, FusedBuckets


def _do_nothing() -> None:
    pass


class Outgoing(NamedTuple):
    """A worker's change of a fragment, with a message for each bucket.

    Args:
        messages: The messages to send, which may be read after `wait`.
        kept: The same on the model's device, which may be read at once.
        wait: Blocks until the messages are complete; any thread may call it.
        buffer: The result of `FusedBuckets.encode`, if that has made them.
    """

    messages: list[Message]
    kept: list[Message]
    wait: Callable[[], None] = _do_nothing
    buffer: Tensor | None = None


class Fragment:
    """Consecutive buckets, of which the last one may have running statistics.

    Args:
        gpu: The GPU of the buckets, if their messages are to be in host memory.
        fused: The first buckets, if kernels serve them together.
    """

    def __init__(
        self, buckets: Sequence[ChangeBucket], gpu: torch.device | None = None, fused: FusedBuckets | None = None
    ) -> None:
        self.buckets = buckets
        self._gpu = gpu
        self._fused = fused
        self._others = range(0 if fused is None else len(fused.buckets), len(buckets))

    def __iter__(self) -> Iterator[ChangeBucket]:
        return iter(self.buckets)

    def encode(self, local: Tensor, average: Tensor, contexts: Sequence[StepContext]) -> Outgoing:
        """Return this worker's change, given its parameters (d,) and the average (d,)."""
        others = [self.buckets[each].encode(local, average, contexts[each]) for each in self._others]
        if self._fused is None:
            return self.take_messages(others)
        buffer = self._fused.encode(local, average)
        in_host = self._fused.split(copy_to_host(buffer))
        rest = self.take_messages(others)
        return Outgoing(in_host + rest.messages, self._fused.split(buffer) + others, rest.wait, buffer)

    def take_messages(self, messages: list[Message]) -> Outgoing:
        """Return a change that has been encoded before, on the model's device."""
        if self._gpu is None:
            return Outgoing(messages, messages)
        in_host = [type(message)(map(copy_to_host, message)) for message in messages]
        return Outgoing(in_host, messages, mark_copies(self._gpu))

    def wait_and_check(self, change: Outgoing, at: StepContext) -> None:
        """Wait for a change's messages, and raise if the kernels have found an entry that is not finite."""
        change.wait()
        if self._fused is None or change.buffer is None:
            return
        for bucket, (_, scales) in zip(self._fused.buckets, change.messages, strict=False):
            if scales.amax().isnan():
                assert bucket.block is not None
                name = bucket.find_name(int(scales.isnan().nonzero()[0, 0]) * bucket.block)
                raise _RunDiverged(
                    f"the change at or just after `{name}` is not finite, which {bucket.codec} can't encode"
                )

    def merge(
        self,
        local: Tensor,
        average: Tensor,
        received: Sequence[tuple[Sequence[Message], Sequence[float]]],
        own: Outgoing,
        contexts: Sequence[StepContext],
    ) -> None:
        """Apply all workers' changes in place; `received` has each bucket's messages and their weights, by rank."""
        if self._fused is not None:
            rank = contexts[0].rank
            of_fused = [messages for messages, _ in received[: self._others.start]]
            terms: list[Tensor | Sequence[Message]] = list(zip(*of_fused, strict=True))
            terms[rank] = self._get_own_term(own)
            self._fused.merge(local, average, terms, received[0][1], rank)
        for number in self._others:
            messages, weights = received[number]
            self.buckets[number].merge(local, average, self._upload(messages), weights, contexts[number])

    def merge_answer(
        self,
        local: Tensor,
        average: Tensor,
        answer: Sequence[Message],
        own: Outgoing | None,
        contexts: Sequence[StepContext],
    ) -> None:
        """Apply an encoded change of the average in place; `own` is this worker's part in it, with the same codec."""
        if self._fused is not None:
            terms = [answer[: self._others.start], *([] if own is None else [self._get_own_term(own)])]
            self._fused.merge(local, average, terms, [1.0], None if own is None else 1)
        for number in self._others:
            (message,) = self._upload([answer[number]])
            sent = None if own is None else own.kept[number]
            self.buckets[number].merge_answer(local, average, message, sent, contexts[number])

    def _get_own_term(self, own: Outgoing) -> Tensor | Sequence[Message]:
        return own.messages[: self._others.start] if own.buffer is None else own.buffer

    def _upload(self, messages: Sequence[Message]) -> Sequence[Message]:
        if self._gpu is None:
            return messages
        return [type(each)(map(partial(copy_to_device, device=self._gpu), each)) for each in messages]


def join_buckets(fragments: Sequence[Sequence[ChangeBucket]], device: torch.device) -> list[Fragment]:
    """Return fragments whose messages are in host memory, given their buckets on a device."""
    if device.type != "cuda":
        return [Fragment(each) for each in fragments]
    kernels = next((bucket.find_kernels() for buckets in fragments for bucket in buckets), None)
    if kernels is None:
        return [Fragment(each, device) for each in fragments]
    of_parameters = [[each for each in buckets if not each.has_statistics] for buckets in fragments]
    longest = max((each[-1].place.stop - each[0].place.start for each in of_parameters if each), default=0)
    scratch = torch.empty(min(longest, LONGEST_CHUNK), dtype=torch.float32, device=device)
    return [
        Fragment(buckets, device, FusedBuckets(fused, kernels, scratch) if fused else None)
        for buckets, fused in zip(fragments, of_parameters, strict=True)
    ]
