"""Groups of simulated workers: their collectives, and the node that each member gets."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from quorate.core.group_node import GroupNode, no_such_rank
from quorate.core.messages import Message, Ragged, as_ragged, validate_ragged
from quorate.core.node import MAX_FULL_MESH, Node
from quorate.engines.simulator.collectives import CollectiveScheduler
from quorate.engines.simulator.event_loop import Future
from quorate.engines.simulator.point_to_point import MessageRouter


@dataclass(frozen=True)
class Group:
    """The state that the members of a simulated group share.

    Args:
        context: the group's number, starting at 1, which separates its messages from those of other groups.
        collectives: scheduler that matches and times the members' collectives.
        messages: router for the messages of all ranks.
    """

    context: int
    collectives: CollectiveScheduler
    messages: MessageRouter


class SimulatedGroupNode(GroupNode):
    """A simulated worker's node for communication within a group of ranks.

    Args:
        worker: the worker's top-level node, which spans all ranks.
        unawaited: the worker's futures that have not been awaited.
        begin: starts a communication call; see `SimulatedNode.begin`.
    """

    def __init__(
        self,
        worker: Node,
        ranks: tuple[int, ...],
        group: Group,
        unawaited: dict[int, Future[Any]],
        begin: Callable[..., None],
    ) -> None:
        super().__init__(worker, ranks)
        self._group, self._unawaited, self._begin = group, unawaited, begin

    def send(self, dst: int, message: Message, tag: int = 0) -> Awaitable[None]:
        """Start a simulated send to rank `dst` of this group."""
        if not 0 <= dst < self.size:
            raise no_such_rank(self, "sends to", dst)
        validate_ragged(message, tag)
        future: Future[None] = Future("send", self._unawaited, (self.ranks[dst], tag, self._group.context, self))
        others = int(tag > 0 and dst != self.rank)
        self._begin(self._group.messages.send, self.ranks[self.rank], message, future, messages=others)
        return future

    def recv(self, src: int | None, like: Message, tag: int = 0) -> Awaitable[tuple[int, Message]]:
        """Start a simulated receive from group rank `src`, or any if None; the result is (source, message)."""
        if src is not None and not 0 <= src < self.size:
            raise no_such_rank(self, "receives from", src)
        validate_ragged(like, tag)
        source = None if src is None else self.ranks[src]
        call = source, like, tag, self._group.context, self
        future: Future[tuple[int, Message]] = Future("recv", self._unawaited, call)
        self._begin(self._group.messages.receive, self.ranks[self.rank], future)
        return future

    def all_reduce(self, tensor: Tensor, scale: float = 1.0) -> Awaitable[Tensor]:
        """Join the group's simulated all-reduce, and return a future of the scaled sum."""
        future: Future[Tensor] = Future("all_reduce", self._unawaited, scale)
        self._begin(self._group.collectives.join, self.rank, tensor, future)
        return future

    def all_gather(self, message: Message, like: Message | None = None) -> Awaitable[list[Message]]:
        """Join the group's simulated all-gather; with `like`, small groups may send the message as `Ragged`."""
        future: Future[list[Message]] = Future("all_gather", self._unawaited)
        if like is not None and self.size <= MAX_FULL_MESH:
            message = as_ragged(message) or message
        peers = self.size - 1 if isinstance(message, Ragged) else 0
        self._begin(self._group.collectives.join, self.rank, message, future, messages=peers)
        return future
