"""For a quantiser inside `error_feedback`: each worker sums a part of all messages, and sends it quantised again.

It takes two latencies, and a worker sends fewer bytes than two messages have. So on slow links it beats `gather` from
three workers on. The second rounding error of a part goes into the residual of the worker that sums it.

Source: the idea of the compressed all-reduce in DeepSpeed's 1-bit Adam.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import torch

from quorate.core.messages import Message
from quorate.core.node import Node
from quorate.exchange.codecs.error_feedback import find_quantizer
from quorate.exchange.collectives.common.two_hops import run_hops
from quorate.exchange.encoding import bit_packing
from quorate.exchange.sparse_collectives import (
    Entries,
    Load,
    SparseMessage,
    SparseSum,
    _for_quantizers,
    lossy,
    next_tag,
)


@_for_quantizers
@lossy
async def reduce_scatter(node: Node, mine: SparseMessage) -> SparseSum:
    """Sum quantised messages part by part, with O(d) memory; see `SparseCollective`."""
    length = len(mine.update)
    found = find_quantizer(mine.codec, length)
    assert found is not None
    quantizer, scale = found
    places = _divide(length, quantizer.block, node.size)
    parts = [_cut(mine.message, place, quantizer.block, quantizer.bits) for place in places]
    own = places[node.rank]
    rest = mine.update.new_empty(own.stop - own.start)

    def sum_part(received: list[Message]) -> Message:
        if not len(rest):
            return parts[node.rank]
        weights = [scale * each for each in mine.weights or [1 / node.size] * node.size]
        quantizer.sum_into(rest, received, weights)
        head, side, _ = quantizer.encode(rest, {}, mine.at._replace(rand=mine.at.rand.fold("sum")))
        quantizer.add(rest, head, side, -scale, mine.at)
        return (head, *side)

    with next_tag(node) as tag:
        sums = await run_hops(node, parts, sum_part, tag)
    joined = tuple(torch.cat(tensors) for tensors in zip(*sums, strict=True))
    total = replace(mine, weights=None).total([joined])
    if not mine.share:  # this worker's residual does not count
        return SparseSum(total)
    return SparseSum(total, Entries(torch.arange(own.start, own.stop, device=rest.device), rest.div_(mine.share)))


def _divide(length: int, block: int, count: int) -> list[slice]:
    """Return `count` slices that begin with blocks; some are empty if there are fewer blocks."""
    blocks = -(-length // block)
    starts = [blocks * number // count * block for number in range(count)]
    return [slice(*each) for each in pairwise([*starts, length])]


def _cut(message: Message, place: slice, block: int, bits: int) -> Message:
    """Return the codes and the block parameters of a slice of the update."""
    codes, numbers = message
    return (
        codes[bit_packing.size(place.start, bits) : bit_packing.size(place.stop, bits)],
        numbers[place.start // block : -(-place.stop // block)],
    )


def cost(n: int, load: Load, latency: float, rate: float) -> float:
    """Return the seconds on equal links, if the parts are equal."""
    if n == 1:
        return 0.0
    return 2 * (latency + (n - 1) / n * load.message_bytes / rate)
