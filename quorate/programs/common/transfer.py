"""A synchronisation of parameters that reads, exchanges and applies one bucket after the other."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.flat_views import FlatView, get_template, write_slice
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.exchange.buckets import Buckets, keeps_bits
from quorate.exchange.codecs import State
from quorate.exchange.exchange import Exchange, Weights


def make_buckets(
    node: Node, exchange: Exchange, parameters: Tensor, place: slice | None = None, *, splits: bool = True
) -> Buckets:
    """Return the buckets in which parameters (d,), or a slice of them, are synchronised.

    A recipe has one result on all engines, and the simulator sends whole updates. So a recipe's real processes split
    an update only where that changes no bit.
    """
    if isinstance(parameters, FlatView):
        is_possible = not parameters.has_shared_entries
    else:
        is_possible = getattr(node, "_writes_in_place", False) and keeps_bits(exchange, node.size)
    like = get_template(parameters)[place or slice(None)]
    return Buckets(node, exchange, like, splits=splits and is_possible)


def choose_state_device(parameters: Tensor, offload: bool) -> torch.device:
    """Return the device of the state that only synchronisations use."""
    if offload:
        return torch.device("cpu")
    return parameters.device


async def assign(node: Node, parameters: Tensor, place: slice, values: Tensor) -> Tensor:
    """Return parameters (d,) with a slice replaced; they and the values are donated."""
    if len(values) == len(parameters) and not isinstance(parameters, FlatView):
        return values.to(parameters)
    return await node.compute(write_slice, parameters, place, values, donate=True)


class _Received(NamedTuple):
    place: slice
    aggregate: Tensor
    memory: Tensor | None


class Transfer:
    """The exchanges of one vector, one at a time; `async for` yields each bucket's slice and aggregate.

    An aggregate is valid until the next iteration.

    Args:
        state: The codec's state.
    """

    def __init__(self, buckets: Buckets, state: State) -> None:
        self.state = state
        self._buckets = buckets
        self._unsent = deque[int]()
        self._sent = deque[tuple[int, Tensor, Awaitable[tuple[Tensor, State]]]]()
        self._received = deque[_Received]()
        self._lent: Tensor | None = None
        self._read: Callable[[slice, Tensor], Tensor] | None = None

    def start(
        self, read: Callable[[slice, Tensor], Tensor], at: StepContext, weights: Weights, *, overlaps: bool = False
    ) -> None:
        """Start an exchange.

        Args:
            read: Writes a slice of the update into the given tensor, and returns that tensor.
            overlaps: Whether the training continues meanwhile, so that all buckets are read and sent now.
        """
        self._read = read
        self._at = at
        self._weights = weights
        self._unsent.extend(range(len(self._buckets)))
        self._send(len(self._buckets) if overlaps else self._buckets.window)

    def restore(self, aggregate: Tensor) -> None:
        """Continue with a result of `join` from a checkpoint."""
        self._received.append(_Received(slice(0, len(aggregate)), aggregate.to(self._buckets.like), None))

    @property
    def has_arrived(self) -> bool:
        """Whether an aggregate has been received completely, and waits to be applied."""
        return bool(self._received) and not self._sent and not self._unsent

    async def wait(self) -> None:
        """Wait for all buckets, so that no collective is in progress afterwards."""
        self._send(len(self._buckets))
        while self._sent:
            await self._receive(keeps=True)

    def join(self) -> Tensor:
        """Return the whole aggregate, which must have arrived, for a checkpoint."""
        if len(self._received) > 1:
            whole = torch.cat([each.aggregate for each in self._received])
            self._received.clear()
            self.restore(whole)
        return self._received[0].aggregate

    def __aiter__(self) -> Transfer:
        return self

    async def __anext__(self) -> tuple[slice, Tensor]:
        if self._lent is not None:
            self._buckets.release(self._lent)
            self._lent = None
        self._send(self._buckets.window)
        if not self._received:
            if not self._sent:
                self._buckets.end()
                raise StopAsyncIteration
            await self._receive()
        place, aggregate, self._lent = self._received.popleft()
        return place, aggregate

    def _send(self, window: int) -> None:
        """Read and send buckets until `window` are in transit."""
        buckets = self._buckets
        while self._unsent and len(self._sent) < window:
            assert self._read is not None
            number = self._unsent.popleft()
            update = self._read(buckets.places[number], buckets.allocate(number))
            exchanging = buckets.exchange(
                number, update, buckets.load_state(self.state, number), self._at, self._weights
            )
            self._sent.append((number, update, buckets.node.spawn(exchanging)))
        if not self._unsent:
            self._read = None  # it refers to parameters that may be replaced

    async def _receive(self, *, keeps: bool = False) -> None:
        """Wait for the oldest bucket in transit; with `keeps`, its aggregate stays valid while others arrive."""
        number, memory, result = self._sent.popleft()
        aggregate, part = await result
        if keeps and self._buckets.shares_memory:
            aggregate = aggregate.clone()
        self.state = self._buckets.store_state(self.state, number, part)
        reusable = memory if self._buckets.is_split else None
        self._received.append(_Received(self._buckets.places[number], aggregate, reusable))
