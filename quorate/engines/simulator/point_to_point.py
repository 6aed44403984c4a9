"""Point-to-point messages between simulated workers: send queues, transfers, mailboxes and departures.

Messages from one rank to another keep their order: the next one starts when the one before has left. Those of a group
have queues of their own, and match its receives only.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING

from quorate.core.errors import RunError
from quorate.core.group_node import GroupNode
from quorate.core.messages import Message, describe_message, size_in_bytes
from quorate.core.node import Departed
from quorate.engines.simulator.event_loop import EventLoop, Future
from quorate.engines.simulator.network import Network
from quorate.engines.trace import Trace

if TYPE_CHECKING:
    from quorate.engines.simulator.aliasing_checks import AliasingChecker

SendFuture = Future[None]
"""A send's future; its arguments are (destination, tag, context, node of the group or None for all ranks)."""
ReceiveFuture = Future[tuple[int, Message]]
"""A receive's future; its arguments are (source or None for any, message template, tag, context, group node or
None).
"""
Channel = tuple[int, int, int]
"""A send queue's key: (source, destination, context), where the context is 0 or the number of a group."""


class MessageRouter:
    """Routes the point-to-point messages of all simulated ranks over the simulated network.

    Args:
        crashed: ranks that have stopped; it changes during the run.
    """

    def __init__(
        self,
        loop: EventLoop,
        network: Network,
        trace: Trace,
        checker: AliasingChecker | None,
        crashed: Collection[int],
    ) -> None:
        self._loop, self._network, self._trace, self._checker = loop, network, trace, checker
        self._crashed, self._size = crashed, len(network.latency)
        self._queues: dict[Channel, deque[tuple[Message, SendFuture]]] = {}
        self._mailboxes: dict[tuple[int, int], list[tuple[int, int, Message]]] = {}  # by rank and context
        self._receivers: dict[tuple[int, int], list[ReceiveFuture]] = {}
        self._rendezvous: defaultdict[int, Rendezvous] = defaultdict(partial(Rendezvous, loop, network))  # by context
        self._departed: dict[int, str] = {}
        self._notified: set[tuple[int, int, int, int]] = set()
        self._sending, self._sending_since = [0] * self._size, [0.0] * self._size

    def send(self, src: int, message: Message, future: SendFuture) -> None:
        """Append a message to the queue between two ranks."""
        dst, tag, context, _ = future.arguments
        if not 0 <= dst < self._size:
            raise RunError(f"rank {src} sends to rank {dst} at {future.place}, but there are {self._size} ranks")
        if self._checker:
            message = self._checker.copy_for_send(src, future, message)
        if dst == src:
            self._complete_send(src, future)
            self._arrive(((src, dst, context), tag, message))
            return
        channel = src, dst, context
        queue = self._queues.setdefault(channel, deque())
        queue.append((message, future))
        if dst in self._crashed:
            self._fail_sends(channel)
        elif len(queue) == 1:
            self._transfer_next(channel)

    def _complete_send(self, src: int, future: SendFuture) -> None:
        """Resolve a send's future; with aliasing checks, first verify that the sent tensors are unchanged."""
        if self._checker:
            self._checker.check_inputs_unchanged(src, future)
        self._loop.complete(future, None)

    def _transfer_next(self, channel: Channel) -> None:
        """Start the transfer of the first message in a queue."""
        loop, network, transport = self._loop, self._network, self._network.transport
        (src, dst, context), (message, future) = channel, self._queues[channel][0]
        size, start, tag = size_in_bytes(message), loop.clock, future.arguments[1]
        self.count_sends(src, 1)

        def on_transferred() -> None:
            """Complete the send, schedule the arrival after the latency, and start the next queued transfer."""
            queue = self._queues[channel]
            queue.popleft()
            self.count_sends(src, -1)
            arrival = loop.clock + network.delay(src, dst)
            self._trace.record_send(src, dst, size, start, arrival)
            loop.at(arrival, self._arrive, (channel, tag, message))
            self._complete_send(src, future)
            if queue:
                self._transfer_next(channel)

        def start_transfer(_: None) -> None:
            """Start the network transfer, unless the sender or the receiver has crashed."""
            if src not in self._crashed and dst not in self._crashed:
                network.transfer(src, dst, size * transport.framing, loop.clock, on_transferred)

        if transport.rendezvous and not tag:
            self._rendezvous[context].offer(src, dst, lambda: loop.at(loop.clock + transport.overhead, start_transfer))
        elif transport.overhead:
            loop.at(start + transport.overhead, start_transfer)
        else:
            start_transfer(None)

    def count_sends(self, rank: int, change: int) -> None:
        """Adjust a rank's number of sends in progress by `change`; collectives of groups count too.

        The rank is traced as sending while that number is above zero.
        """
        if self._sending[rank] == 0:
            self._sending_since[rank] = self._loop.clock
        self._sending[rank] += change
        if self._sending[rank] == 0:
            self._trace.busy(rank, "sending", self._sending_since[rank], self._loop.clock)

    def receive(self, dst: int, future: ReceiveFuture) -> None:
        """Take a message from a rank's mailbox, or wait for the next one that matches."""
        src, _, tag, context, _ = future.arguments
        if src is not None and not 0 <= src < self._size:
            raise RunError(f"rank {dst} receives from rank {src} at {future.place}, but there are {self._size} ranks")
        receiver = dst, context
        mailbox = self._mailboxes.setdefault(receiver, [])
        for position, (sender, tag_sent, message) in enumerate(mailbox):
            if src in (None, sender) and tag_sent == tag:
                del mailbox[position]
                self._deliver(dst, sender, message, future)
                return
        self._receivers.setdefault(receiver, []).append(future)
        if self._network.transport.rendezvous and not tag:
            self._rendezvous[context].request(src, dst)
        for rank in self._departed:
            self._fail_receives(receiver, rank)

    def _arrive(self, arrival: tuple[Channel, int, Message]) -> None:
        """Deliver (channel, tag, message) to the first receiver that matches, or to the mailbox."""
        (src, dst, context), tag, message = arrival
        receivers = self._receivers.get((dst, context), [])
        for position, future in enumerate(receivers):
            if future.arguments[0] in (None, src) and tag == future.arguments[2]:
                del receivers[position]
                self._deliver(dst, src, message, future)
                return
        self._mailboxes.setdefault((dst, context), []).append((src, tag, message))

    def _deliver(self, dst: int, src: int, message: Message, future: ReceiveFuture) -> None:
        """Complete a receive with a message; raise if its shapes or dtypes are not the expected ones."""
        _, template, _, _, group = future.arguments
        if describe_message(message) != describe_message(template):
            raise RunError(
                f"rank {dst} expected {describe_message(template)} from rank {src} at {future.place},"
                f" but was sent {describe_message(message)}"
            )
        if self._checker:
            message = self._checker.track_received(dst, "recv", message)
        self._loop.complete(future, (src if group is None else group.position[src], message))

    def crash(self, rank: int) -> None:
        """Drop the messages on their way to and from a rank that has just stopped."""
        for (src, dst, _), queue in self._queues.items():
            if queue and (rank == dst or (rank == src and dst not in self._crashed)):
                self.count_sends(src, -1)
            if rank == src:
                queue.clear()
        self._network.drop(rank)
        for receiver in [each for each in self._receivers if each[0] == rank]:
            del self._receivers[receiver]

    def depart(self, rank: int, why: str) -> None:
        """Raise `Departed` in all calls that wait for a rank, now that the others have detected its crash."""
        self._departed[rank] = why
        for channel in list(self._queues):
            if channel[1] == rank:
                self._fail_sends(channel)
        for receiver in list(self._receivers):
            self._fail_receives(receiver, rank)

    def _fail_sends(self, channel: Channel) -> None:
        """Fail the queued sends to a departed rank; sends with tag 0 wait for ever instead."""
        src, dst, _ = channel
        if dst in self._departed:
            queue = self._queues[channel]
            failed = [future for _, future in queue if future.arguments[1]]
            self._queues[channel] = deque(each for each in queue if not each[1].arguments[1])
            for future in failed:
                if self._checker:
                    self._checker.check_inputs_unchanged(src, future)
                self._loop.fail(future, departure_error(future.arguments[3], dst, self._departed[dst]))

    def _fail_receives(self, receiver: tuple[int, int], src: int) -> None:
        """Fail a rank's pending receives from the departed rank `src`; receives from any rank fail once per tag.

        Args:
            receiver: a rank and a context.
        """
        waiting = self._receivers.get(receiver, [])
        for future in list(waiting):
            wanted, _, tag, _, group = future.arguments
            expected = wanted is None and (group is None or src in group.position)
            if tag and (wanted == src or (expected and (*receiver, tag, src) not in self._notified)):
                if wanted is None:
                    self._notified.add((*receiver, tag, src))
                waiting.remove(future)
                self._loop.fail(future, departure_error(group, src, self._departed[src]))


def departure_error(group: GroupNode | None, rank: int, why: str) -> Departed:
    """Build the `Departed` error for a rank, numbered as in `group`, or globally if `group` is None."""
    return Departed(rank, why) if group is None else group.renumber_departure(Departed(rank, why))


class Rendezvous:
    """The rendezvous protocol, as in gloo: a message moves only after the receiver has requested it.

    A request that is early enough costs nothing.
    """

    def __init__(self, loop: EventLoop, network: Network) -> None:
        """Create empty queues of receivers' requests and senders' offers, which are matched before a transfer."""
        self._loop, self._network = loop, network
        self._requested: dict[tuple[int, int], deque[float]] = {}
        self._requested_from_any: dict[int, int] = {}
        self._offered: dict[int, list[tuple[int, Callable[[], None]]]] = {}

    def _latency(self, src: int, dst: int) -> float:
        """Return the handshake delay in seconds: the link's delay times the transport's rendezvous factor."""
        return self._network.transport.rendezvous * self._network.delay(src, dst)

    def offer(self, src: int, dst: int, transfer: Callable[[], None]) -> None:
        """Call `transfer` when dst has requested a message of src, and the request has arrived."""
        requested = self._requested.get((src, dst))
        if requested:
            self._after(max(0.0, requested.popleft() + self._latency(src, dst) - self._loop.clock), transfer)
        elif self._requested_from_any.get(dst):  # a receiver from any rank requests it when it knows of the message
            self._requested_from_any[dst] -= 1
            self._after(2 * self._latency(src, dst), transfer)
        else:
            self._offered.setdefault(dst, []).append((src, transfer))

    def request(self, src: int | None, dst: int) -> None:
        """Request a message for dst, from src or any rank."""
        offered = self._offered.get(dst, [])
        for position, (sender, transfer) in enumerate(offered):
            if src in (None, sender):
                del offered[position]
                self._after(self._latency(sender, dst), transfer)
                return
        if src is None:
            self._requested_from_any[dst] = self._requested_from_any.get(dst, 0) + 1
        else:
            self._requested.setdefault((src, dst), deque()).append(self._loop.clock)

    def _after(self, seconds: float, transfer: Callable[[], None]) -> None:
        """Call `transfer` after `seconds` of virtual time, or at once if that is 0."""
        if seconds:
            self._loop.at(self._loop.clock + seconds, lambda _: transfer())
        else:
            transfer()
