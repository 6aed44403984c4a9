"""Averages buckets of coded gradients among the ranks of a node, in two hops and without any further message.

The first byte of each part is the sender's `Verdict`. Each rank owns a part of every bucket, and so knows all verdicts
after the first hop. No rank decodes a bucket of a step before that, so all of them keep the same state.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from enum import IntFlag
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from torch import Tensor

from quorate.core.host_copies import copy_to_device, copy_to_host, mark_copies
from quorate.engines.processes.owner_hops import Hops
from quorate.exchange.coded import messages
from quorate.exchange.coded.buckets import Bucket, GetTensor


class Verdict(IntFlag):
    """Why the buckets of a step can't be used."""

    USABLE = 0
    NOT_FINITE = 1
    WITHDRAWN = 2


class CodedSender:
    """All ranks must create it together, and send the same buckets in one order."""

    def __init__(self, node: Any) -> None:
        self._node = node
        self._hops: Hops = node._open_owner_hops()
        self._owners: WeakKeyDictionary[Bucket, messages.Owner] = WeakKeyDictionary()
        self._sent: deque[Bucket] = deque()
        self._verdict = Verdict.USABLE
        self._bytes = 0  # that have been sent since the last verdict
        self._copier = ThreadPoolExecutor(1, "quorate-coded-copies")  # waits for a GPU, so that the script need not
        self._copies: list[Future[None]] = []

    @property
    def is_early(self) -> bool:
        """Whether a bucket may be sent before it is certain that the other ranks send it, too."""
        return self._hops.is_early

    @property
    def sent(self) -> int:
        """The number of buckets whose means are yet to be received."""
        return len(self._sent)

    def send(self, bucket: Bucket, get_gradient: GetTensor, weight: float = 1.0, numbers: Tensor | None = None) -> None:
        """Begin the exchange of a bucket; `weight` is 1 if all ranks count equally."""
        form = bucket.format
        records = bucket.encode(get_gradient, weight, numbers)
        combine = self._begin(bucket)
        device = records[0].device

        def send_records(on_host: messages.Records, wait: Callable[[], None] = lambda: None) -> None:
            wait()
            verdict = Verdict.USABLE if messages.are_finite(form, on_host) else Verdict.NOT_FINITE
            parts = messages.write(form, on_host, self._node.size)
            self._send_parts([bytes([verdict]) + each for each in parts], combine)

        if device.type == "cuda" and self.is_early:
            copies = [copy_to_host(each) for each in records]
            self._copies.append(self._copier.submit(send_records, copies, mark_copies(device)))
        else:
            send_records([each.cpu() for each in records])

    def withdraw(self, bucket: Bucket) -> None:
        """Send nothing in place of a bucket, and make the step's earlier buckets unusable."""
        self._finish_copies()
        self._send_parts([bytes([Verdict.WITHDRAWN])] * self._node.size, self._begin(bucket))

    def _begin(self, bucket: Bucket) -> Callable[[Sequence[bytes]], bytes]:
        self._sent.append(bucket)
        share = messages.find_share(bucket.format, self._node.rank, self._node.size)
        return partial(self._combine, self._owners.setdefault(bucket, messages.Owner()), share)

    def _send_parts(self, parts: Sequence[bytes], combine: Callable[[Sequence[bytes]], bytes]) -> None:
        self._bytes += sum(map(len, parts)) - len(parts[self._node.rank])
        self._hops.send(parts, combine)

    def _combine(self, owner: messages.Owner, share: messages.Format, parts: Sequence[bytes]) -> bytes:
        for each in parts:
            self._verdict |= each[0]
        return b"" if self._verdict else owner.average(share, [memoryview(each)[1:] for each in parts])

    def _finish_copies(self) -> None:
        while self._copies:
            self._copies.pop(0).result()

    def wait_for_verdict(self) -> Verdict:
        """Return the verdict on the buckets that have been sent; unless they are usable, they are dropped."""
        self._finish_copies()
        self._node._wait_for_hops(partial(self._hops.wait_for_first_hops, self.sent), self._bytes)
        verdict, self._verdict = self._verdict, Verdict.USABLE
        self._bytes = 0
        while verdict and self._sent:
            bucket = self._sent.popleft()
            self._node._wait_for_hops(self._hops.receive)
            bucket.residuals.clear()  # which belong to messages that nobody has used
            self._owners[bucket].residuals.clear()
        return verdict

    def receive(self, get_target: GetTensor) -> Tensor:
        """Write the mean of the oldest bucket, and return that of its numbers."""
        bucket = self._sent.popleft()
        means = self._node._wait_for_hops(self._hops.receive)
        self._node._trace_collective((self._node.size - 1) * len(means[self._node.rank]), 0)
        records = messages.read(bucket.format, means)
        return bucket.decode([copy_to_device(each, bucket.device) for each in records], get_target)

    def close(self) -> None:
        """Release the connections, without any communication."""
        self._copier.shutdown()
        self._hops.close()
