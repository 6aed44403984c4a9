"""Divides an exchange into buckets, so that it needs little memory and can begin before the whole update exists.

Buckets are slices of the flat update, cut between the codec's blocks. So messages and states hold the same numbers as
those of the whole update. Only an all-reduce of three or more workers adds in another order. An exchange that needs
the whole update, such as one with `top_k` or a robust aggregator, has a single bucket.
"""

from __future__ import annotations

from collections.abc import Coroutine
from dataclasses import replace
from itertools import pairwise
from math import lcm
from typing import Any

import torch
from torch import Tensor

from quorate.core.flat_views import load_state, store_state
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.exchange.codecs import State
from quorate.exchange.codecs.common.properties import get_independent_block
from quorate.exchange.collectives.backend import backend
from quorate.exchange.collectives.direct import direct
from quorate.exchange.exchange import Exchange, Weights
from quorate.exchange.sparse_collectives.gather import gather

WINDOW = 4
"""The number of buckets in transit, which keep the link busy while another is read or written."""
ENTRIES_PER_WORKER = 1 << 18
"""The least size of a bucket for each worker: a ring divides it among them, and waits a latency for each part."""
_USUAL_COUNT = 64  # buckets of a large model; each costs some calls in Python
_LARGEST = 1 << 23  # entries
_ALIGNMENT = 64  # entries; vectorised kernels may round the end of a tensor in another way


class Buckets:
    """The buckets of an exchange on one node.

    Args:
        like: A tensor with the length of the updates, and the model's dtype and device.
        splits: Whether there may be several buckets.
        widens: Whether numbers of low precision are encoded and summed in float32.
    """

    def __init__(self, node: Node, exchange: Exchange, like: Tensor, *, splits: bool, widens: bool = True) -> None:
        self.node = node
        self._stored = like.dtype
        dtype = like.dtype
        if widens:
            dtype = torch.promote_types(dtype, torch.float32)
        self.like = torch.empty(0, dtype=dtype, device=like.device)
        """An empty tensor with the dtype and device of the buckets."""
        self.places = [slice(0, len(like))]
        if splits:
            self.places = _find_places(exchange, len(like), node.size)
        self.is_split = len(self.places) > 1
        if exchange.layout is not None and dtype != like.dtype:
            exchange = exchange.laid_out(replace(exchange.layout, dtype=dtype))
        self.exchanges = [exchange]
        if self.is_split:
            assert exchange.layout is not None
            layouts = [exchange.layout.between(place.start, place.stop) for place in self.places]
            self.exchanges = [replace(exchange, layout=layout, is_scaled=None) for layout in layouts]
        self.channels = [node]
        """The nodes over which the buckets are sent, in turn."""
        self.window = WINDOW
        self._unused: list[Tensor] = []
        self._scratch: Tensor | None = None
        self.shares_memory = self.is_split and not exchange.uses_all_reduce
        """Whether all buckets use one memory, which a quantiser needs only while it encodes and decodes. An aggregate
        is then valid until another bucket is sent or awaited."""
        if self.shares_memory:
            self.window = 2 * WINDOW

    def __len__(self) -> int:
        return len(self.places)

    def allocate(self, number: int) -> Tensor:
        """Return uninitialised memory for a bucket's part of the update."""
        place = self.places[number]
        length = place.stop - place.start
        if self.shares_memory:
            return self._find_scratch()[:length]
        if not self._is_reusable(length):
            return self.like.new_empty(length)
        if self._unused:
            return self._unused.pop()
        zeros: Tensor = self.node.zeros(length, self.like)  # type: ignore[attr-defined]
        return zeros

    def _find_scratch(self) -> Tensor:
        """Return the memory that the buckets in transit share."""
        if self._scratch is None:
            self._scratch = self.like.new_empty(max(place.stop - place.start for place in self.places))
        return self._scratch

    def release(self, memory: Tensor) -> None:
        """Take back the result of `allocate`, when the bucket's aggregate has been used."""
        if not self.shares_memory and self._is_reusable(len(memory)) and len(self._unused) < self.window:
            self._unused.append(memory)

    def end(self) -> None:
        """Free the shared memory until the next exchange."""
        self._scratch = None

    def _is_reusable(self, length: int) -> bool:
        """Return whether memory is kept for later buckets: a real node sums its own memory without a copy."""
        return len(self) > 4 * WINDOW and self.like.is_cpu and length == self.places[0].stop

    def load_state(self, state: State, number: int) -> State:
        """Return a bucket's part of the codec's state, which may share its memory."""
        return load_state(state, self._get_state_place(number), self._stored, self.like)

    def store_state(self, state: State, number: int, part: State) -> State:
        """Return the codec's state with a bucket's part replaced, in place if there are several buckets."""
        return store_state(state, self._get_state_place(number), part)

    def _get_state_place(self, number: int) -> slice | None:
        if self.is_split:
            return self.places[number]
        return None

    def exchange(
        self, number: int, update: Tensor, part: State, at: StepContext, weights: Weights
    ) -> Coroutine[Any, Any, tuple[Tensor, State]]:
        """Exchange a bucket, given its parts of the update and of the state; see `Exchange.__call__`."""
        return self.exchanges[number](self.channels[number % len(self.channels)], update, part, at, weights)


def keeps_bits(exchange: Exchange, size: int) -> bool:
    """Return whether `size` workers get the same bits in buckets as with the whole update."""
    return size <= 2 or not exchange.uses_all_reduce or exchange.collective is direct


def _find_places(exchange: Exchange, length: int, size: int) -> list[slice]:
    """Return the slices of the buckets for `size` workers."""
    block = get_independent_block(exchange.codec)
    layout = exchange.layout
    if block is None or layout is None or layout.numel != length or _needs_whole_update(exchange):
        return [slice(0, length)]
    block = lcm(block, _ALIGNMENT)
    encoded = length - layout.buffers
    wanted = min(_LARGEST, max(ENTRIES_PER_WORKER * size, encoded // _USUAL_COUNT))
    step = max(4, wanted // block) * block
    starts = [0, *range(step, encoded - step // 2, step)]
    if layout.buffers and len(starts) > 1:  # running statistics may change until the step, so few entries wait for them
        starts.append((encoded // block - 1) * block)
    return [slice(start, stop) for start, stop in pairwise([*starts, length])]


def _needs_whole_update(exchange: Exchange) -> bool:
    """Return whether a part of an exchange other than its codec must see the whole update, or can't overlap."""
    assert exchange.layout is not None
    if exchange.needs_individual_updates or exchange.layout.first_steps or exchange.layout.often_unused:
        return True
    if any(each is not None for each in (exchange.adversary, exchange.on_update, exchange.privacy)):
        return True
    return exchange.collective not in (backend, direct) or exchange.sparse_collective is not gather
