"""Sends buckets of gradients as the backward pass completes them, in one order on all ranks.

Source: Li et al., "PyTorch Distributed: experiences on accelerating data parallel training", VLDB 2020, section 3.2.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator

from quorate.engines.processes.coroutines import StartedCoroutine


class BucketQueue[T]:
    """The exchanges of one step's buckets.

    Args:
        order: The numbers of the buckets, in the order in which all ranks send them.
        exchange: Encodes a bucket, and starts its exchange.
    """

    def __init__(self, order: Iterable[int], exchange: Callable[[int], StartedCoroutine[T]]) -> None:
        self.sent = 0
        """The number of buckets whose exchange has begun."""
        self._unsent = deque(order)
        self._in_transit = deque[tuple[int, StartedCoroutine[T]]]()
        self._exchange = exchange

    def send_while(self, is_ready: Callable[[int], bool]) -> None:
        """Send the next buckets, up to the first one that is not ready."""
        while self._unsent and is_ready(self._unsent[0]):
            number = self._unsent.popleft()
            self.sent += 1
            self._in_transit.append((number, self._exchange(number)))

    def finish(self, window: int) -> Iterator[tuple[int, T]]:
        """Send the remaining buckets with at most `window` in transit, and yield each one's number and result.

        Exchanges with several rounds of communication take turns, so that their rounds overlap.
        """
        while True:
            self.send_while(lambda _: len(self._in_transit) < window)
            if not self._in_transit:
                return
            number, exchange = self._in_transit.popleft()
            if not exchange.ended:
                exchange.resume()
            if exchange.ended:
                yield number, exchange.result
            else:
                self._in_transit.append((number, exchange))

    def discard(self, count: int) -> None:
        """Complete the exchanges of the first `count` buckets, which some rank has begun, and drop their results."""
        self.send_while(lambda _: self.sent < count)
        for _ in self.finish(window=0):
            pass
