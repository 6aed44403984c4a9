"""Sums the gradients of two processes on one machine in two passes over memory, where an all-reduce takes four.

Each process writes a weighted bucket into shared memory, and then adds both processes' buckets straight into its
gradients. A sum of two terms has the same bits in either order.
"""

from __future__ import annotations

from collections import deque
from itertools import cycle

from torch import Tensor

from quorate.core.layout import Layout
from quorate.engines.processes.coroutines import Work
from quorate.engines.processes.node import ProcessNode
from quorate.exchange.buckets import Buckets
from quorate.loops.step.gradients_view import GradientsView, Marks

# A process writes bucket k + 1 before it reads bucket k. Having received bucket k - 1 by then, it knows that the other
# process has read bucket k - 3.
_BUFFERS = 4


class PairSums:
    """The weighted sums of one optimizer's uncompressed gradients."""

    def __init__(self, gradients: GradientsView, buckets: Buckets, node: ProcessNode) -> None:
        self._gradients = gradients
        self._buckets = buckets
        self._node = node
        longest = max(place.stop - place.start for place in buckets.places)
        self._buffers = cycle([node.zeros(longest, buckets.like) for _ in range(_BUFFERS)])

    def run(self, weight: float, marks: Marks) -> None:
        """Replace the gradients by their sum, in which this process has a weight; both must call this."""
        shown = deque[tuple[slice, Layout, Work[list[Tensor]]]]()

        def add_oldest() -> None:
            place, layout, work = shown.popleft()
            first, second = work.wait()
            self._gradients.write_sum(place, layout, first, second, marks)

        for place, exchange in zip(self._buckets.places, self._buckets.exchanges, strict=True):
            assert exchange.layout is not None
            buffer = next(self._buffers)
            count = place.stop - place.start
            self._gradients.read_weighted(place, exchange.layout, buffer[:count], weight, marks)
            shown.append((place, exchange.layout, self._node._show_terms(buffer, count)))
            if len(shown) > 1:
                add_oldest()
        add_oldest()
