"""Messages and collectives of a relayed rank, among all ranks or those of a group.

There is no process group: collectives are messages between all pairs of ranks, and messages of tag 0 are like all
others.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Protocol

from torch import Tensor

from quorate.core.group_node import GroupNode, no_such_rank
from quorate.core.messages import Message, Ragged, as_ragged, validate_ragged
from quorate.core.node import MAX_FULL_MESH, Departed, Node
from quorate.engines.grpc.relay.endpoint import Endpoint
from quorate.engines.processes.coroutines import OrderedCompletion, Work
from quorate.engines.simulator.collectives import chunk_length

_GATHER, _REDUCE, _BROADCAST = (1 << 20) + 1, (1 << 20) + 2, (1 << 20) + 3  # tags of collectives


class Worker(Node, Protocol):
    """The interface that `RelayCommunication` needs from a rank's top-level (all-ranks) node."""

    endpoint: Endpoint

    def pending[T](self, what: str, future: Future[T]) -> Work[T]:
        """Wrap an endpoint's future as `Work` that the program can await; `what` names the call in errors."""


class RelayCommunication:
    """Mixin that implements messages and collectives over the relay, for a rank's node or a group node."""

    rank: int
    size: int

    def _init_communication(self, worker: Worker, members: Sequence[int], tag_offset: int = 0) -> None:
        """Prepare for communication.

        Args:
            worker: the rank's top-level node, which spans all ranks.
            members: global ranks of the members; this object numbers them in this order, from 0.
            tag_offset: offset that is added to all tags.
        """
        self._worker, self._members, self._tag_offset = worker, members, tag_offset
        self._started = OrderedCompletion()

    # Messages.

    def _renumber_departure(self, departed: Departed) -> Departed:
        """Translate the global rank in a `Departed` error into this node's own numbering."""
        return departed

    def send(self, dst: int, message: Message, tag: int = 0) -> Work[None]:
        """Start sending a message to rank `dst` of this group through the relay server."""
        if not 0 <= dst < self.size:
            raise no_such_rank(self, "sends to", dst)  # type: ignore[arg-type]
        validate_ragged(message, tag)
        peer = self._members[dst]
        sent = self._worker.endpoint.send(peer, message, tag + self._tag_offset)
        return self._make_work(f"send to rank {peer} (tag {tag})", sent, lambda _: None)

    def recv(self, src: int | None, like: Message, tag: int = 0) -> Work[tuple[int, Message]]:
        """Start receiving from rank `src`, or any rank if None; the result is (source rank, message)."""
        if src is not None and not 0 <= src < self.size:
            raise no_such_rank(self, "receives from", src)  # type: ignore[arg-type]
        validate_ragged(like, tag)
        peer = None if src is None else self._members[src]
        who = "any rank" if peer is None else f"rank {peer}"
        received = self._worker.endpoint.receive(peer, like, tag + self._tag_offset, self._members)
        return self._make_work(
            f"recv from {who} (tag {tag})", received, lambda got: (self._members.index(got[0]), got[1])
        )

    def _make_work[S, T](self, what: str, future: Future[S], result: Callable[[S], T]) -> Work[T]:
        """Wrap an endpoint's future as `Work` whose value is mapped by `result`, renumbering any `Departed` error."""
        work = self._worker.pending(what, future)

        def block() -> None:
            """Wait for the operation, converting the rank in a `Departed` error to this group's numbering."""
            try:
                work.wait()
            except Departed as error:
                raise self._renumber_departure(error) from error

        return Work(lambda: result(work.wait()), block)

    # Collectives. Calls complete in the order in which they were started, whichever is awaited first.

    def all_reduce(self, tensor: Tensor, scale: float = 1.0) -> Work[Tensor]:
        """Sum over all ranks: each adds up a chunk, in the order of gloo's ring, and sends the sum to all others."""
        size, rank = self.size, self.rank
        flat = (tensor if scale == 1 else tensor * scale).reshape(-1)
        length = chunk_length(flat.numel(), flat.element_size(), size)
        chunks = [flat[number * length : (number + 1) * length] for number in range(size)]
        others = [other for other in range(size) if other != rank]
        addends = {other: self.recv(other, (chunks[rank],), _REDUCE) for other in others}
        sums = {other: self.recv(other, (chunks[other],), _BROADCAST) for other in others}
        sends = [self.send(other, (chunks[other],), _REDUCE) for other in others]
        total = flat.new_empty(flat.shape)

        def complete() -> None:
            """Sum this rank's chunk in ring order, send it to all other ranks, and collect their summed chunks."""
            given = {other: addend.wait()[1][0] for other, addend in addends.items()} | {rank: chunks[rank]}
            own = given[(rank - 1) % size].clone()
            for back in range(2, size + 1):
                own += given[(rank - back) % size]
            sending = [*sends, *(self.send(other, (own,), _BROADCAST) for other in others)]
            total[rank * length : (rank + 1) * length] = own
            for other, received in sums.items():
                total[other * length : (other + 1) * length] = received.wait()[1][0]
            for each in sending:
                each.wait()

        number = self._started.add(complete)
        return Work(lambda: total.view(tensor.shape), partial(self._started.wait, number))

    def all_gather(self, message: Message, like: Message | None = None) -> Work[list[Message]]:
        """Send a message to all other ranks, and receive theirs."""
        if like is not None and self.size <= MAX_FULL_MESH:
            message = as_ragged(message) or message
        expected = message if like is None else type(message)(like)
        if isinstance(message, Ragged) and like is None:
            expected = Ragged(tensor[:0] for tensor in message)
        others = [other for other in range(self.size) if other != self.rank]
        receives = {other: self.recv(other, expected, _GATHER) for other in others}
        sends = [self.send(other, message, _GATHER) for other in others]
        gathered: dict[int, Message] = {self.rank: message}

        def complete() -> None:
            """Collect the messages of all other ranks, then wait for this rank's sends to finish."""
            gathered.update({other: receive.wait()[1] for other, receive in receives.items()})
            for send in sends:
                send.wait()

        number = self._started.add(complete)
        return Work(lambda: [gathered[rank] for rank in range(self.size)], partial(self._started.wait, number))


class RelayGroupNode(RelayCommunication, GroupNode):
    """A rank's node for relayed communication within a group of ranks."""

    def __init__(self, worker: Worker, ranks: tuple[int, ...], tag_offset: int) -> None:
        GroupNode.__init__(self, worker, ranks)
        self._init_communication(worker, ranks, tag_offset)

    def _renumber_departure(self, departed: Departed) -> Departed:
        """Convert the rank in a `Departed` error from the run's numbering to this group's."""
        return self.renumber_departure(departed)
