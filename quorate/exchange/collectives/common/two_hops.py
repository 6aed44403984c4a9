"""A reduce-scatter and an all-gather of encoded messages, which go on while the workers compute.

Each worker sends a part to each other one, combines the parts that it gets, and sends the result to all. So it sends
and receives less than twice its message, however many workers there are.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Protocol

from quorate.core.messages import Message
from quorate.core.node import MAX_FULL_MESH, Node

_FIRST_TAG = (1 << 19) + 16
_LANES = 1 << 16

Combine = Callable[[list[Message]], Message]
Wait = Callable[[], None] | None


class StartHops(Protocol):
    """Starts both hops, in host memory; all workers call it in the same order."""

    def __call__(
        self, parts: Sequence[Message], combine: Combine, like: Sequence[Message], lane: int, wait: Wait = None
    ) -> Awaitable[list[Message]]:
        """Return the future of all workers' results, by rank.

        Args:
            parts: This worker's message to each one; all messages to one worker have the same shapes.
            combine: Returns this worker's result, given the messages to it. It may run on another thread at any time.
            like: Tensors with the shapes and dtypes of each worker's result.
            lane: A number that no other unfinished call has.
            wait: Blocks until the parts may be read, as after a copy from a GPU. It may run on another thread.
        """


def open_hops(node: Node) -> StartHops:
    """Return the function that starts the hops; real workers begin to connect. All workers must call this."""
    open_own = getattr(node, "_open_hops", None)
    if open_own is not None:
        start: StartHops = open_own()
        return start
    return partial(start_in_background, node)


def are_hops_connected(node: Node) -> bool:
    """Return whether the hops that `open_hops` has returned can be used. All workers must call this."""
    ask_own = getattr(node, "_are_hops_connected", None)
    return ask_own is None or bool(ask_own())


def start_in_background(
    node: Node, parts: Sequence[Message], combine: Combine, like: Sequence[Message], lane: int, wait: Wait = None
) -> Awaitable[list[Message]]:
    """Start both hops by a node's own messages; see `StartHops`."""
    if wait is not None:
        wait()
    tag = _FIRST_TAG + 2 * (lane % _LANES)
    return node.background(_send_hops(node, parts, combine, like, (tag, tag + 1)))


async def run_hops(node: Node, parts: Sequence[Message], combine: Combine, tag: int) -> list[Message]:
    """Make both hops for results with the shapes of the parts, on any device. All workers must call this.

    Args:
        tag: That of the messages, which no other unfinished call has.
    """
    # The connections of the hops take one call for all messages, which saves most of a worker's own time.
    if hasattr(node, "_open_hops") and node.size <= MAX_FULL_MESH and parts[0][0].is_cpu:
        start = open_hops(node)
        if are_hops_connected(node):
            return await start(parts, combine, parts, tag)
    return await _send_hops(node, parts, combine, parts, (tag, tag))


async def _send_hops(
    node: Node, parts: Sequence[Message], combine: Combine, like: Sequence[Message], tags: tuple[int, int]
) -> list[Message]:
    result = combine(await _swap(node, parts, [parts[node.rank]] * node.size, tags[0]))
    return await _swap(node, [result] * node.size, like, tags[1])


def _is_empty(message: Message) -> bool:
    return bool(message) and not any(each.numel() for each in message)


async def _swap(node: Node, messages: Sequence[Message], like: Sequence[Message], tag: int) -> list[Message]:
    """Send one message to each worker, and return each worker's message to this one. Empty tensors stay here."""
    others = [(node.rank + distance) % node.size for distance in range(1, node.size)]
    coming = {rank: node.recv(rank, like[rank], tag) for rank in others if not _is_empty(like[rank])}
    sending = [node.send(rank, messages[rank], tag) for rank in others if not _is_empty(messages[rank])]
    received = list(like)
    received[node.rank] = messages[node.rank]
    for rank, each in coming.items():
        _, received[rank] = await each
    for sent in sending:
        await sent
    return received
