"""The center variable of asynchronous algorithms: rank 0 holds it and applies one worker's update at a time.

Workers' updates are encoded; the replies to them are not.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from quorate.core.node import Departed, Node
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs import State
from quorate.exchange.exchange import Exchange
from quorate.programs.common.barrier import HOST, serve_barriers
from quorate.programs.parameter_servers.shard import read_clock, with_clock

PUSH, PULL, FINAL = 1, 2, 3  # tags

CenterRule = Callable[[Tensor, Tensor, int], tuple[Tensor, Tensor]]
"""(center, update of a worker, its rank) -> (reply, new center), all of shape (d,); the new center is a new tensor."""


class CenterVariable:
    """The variable (d,) that all workers share.

    Args:
        exchange: encodes the workers' updates.
        value: the center at the start.
        rule: how an update changes the center.
        start: steps that all workers have done.
        steps: steps that a worker has done at its last exchange with the center.
    """

    def __init__(
        self, node: Node, exchange: Exchange, rand: Rand, value: Tensor, rule: CenterRule, start: int, steps: int
    ) -> None:
        self._node, self._exchange, self._rand = node, exchange, rand
        self.value, self._rule, self._steps = value, rule, steps
        self._clocks = dict.fromkeys(range(node.size), start)

    async def serve(self) -> None:
        """Process the workers' updates one by one, and their barriers, until all have finished; runs on rank 0."""
        ranks, start = range(self._node.size), self._clocks[HOST]
        barriers = self._node.background(serve_barriers(self._node, ranks, start, self._steps))
        replies: dict[int, Any] = {}
        like = with_clock(self._exchange.emits(self.value), 0)
        while any(clock < self._steps for clock in self._clocks.values()):
            try:
                src, (*message, clock_message) = await self._node.recv(None, like, PUSH)
                clock = read_clock(clock_message, src)
                if src in replies:
                    await replies.pop(src)
                context = StepContext(clock - 1, src, self._node.size, self._rand)
                update = self._exchange.decode(tuple(message), self.value, context)
                reply, after = self._rule(self.value, update, src)
                for place in self._exchange.frozen_entries(context):
                    after[place] = self.value[place]
                self.value = after
                replies[src] = self._node.send(src, (reply,), PULL)
                self._clocks[src] = clock
            except Departed as departure:
                self._clocks.pop(departure.rank, None)
        await _await_sends(list(replies.values()))
        await barriers

    async def broadcast(self) -> Tensor:
        """Return the final center on every rank; all remaining workers call this at their end."""
        if self._node.rank != HOST:
            return (await self._node.recv(HOST, (self.value,), FINAL))[1][0]
        await _await_sends([self._node.send(rank, (self.value,), FINAL) for rank in range(1, self._node.size)])
        return self.value


async def exchange_with_center(
    node: Node, exchange: Exchange, update: Tensor, codec_state: State, context: StepContext
) -> tuple[Tensor, State]:
    """Send an update (d,), which is donated, to the center; return its reply (d,) and the codec's new state."""
    like = torch.empty_like(update)
    message, codec_state = exchange.encode(update, codec_state, context)
    reply = node.recv(HOST, (like,), PULL)
    await node.send(HOST, with_clock(message, context.step + 1), PUSH)
    return (await reply)[1][0], codec_state


async def _await_sends(messages: list[Any]) -> None:
    """Wait for pending sends to complete, ignoring receivers that have departed."""
    for message in messages:
        try:
            await message
        except Departed:
            continue
