"""A federation server on Flower: its program runs in a ServerApp that pushes messages to nodes and polls for replies.

Flower identifies nodes, not clients, so each node is queried once for its client number. Accepted replies and commits
are on disk when the call returns, so that a new Flower run can resume the federation, which Flower itself can't do.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from math import inf
from typing import Any, cast

from quorate.core.errors import QuorateError, RunError
from quorate.engines import Recorder, make_stop_error
from quorate.engines.flower.messages import TaskHeader, request_id
from quorate.engines.flower.nodes import NodeLimits, Nodes, PendingRequest
from quorate.engines.grpc.server_storage import ServerStore, StoredReply
from quorate.engines.grpc.stored_rounds import StoredRounds
from quorate.engines.trace import Trace
from quorate.federated import ClientFailure, Reply, Request, Server
from quorate.federated.round_log import RoundLog
from quorate.network.serialization import Blob
from quorate.privacy.secure_aggregation import KINDS as SECURE_KINDS

_CHUNK = 1 << 20  # bytes that are read at once


class FlowerServer(StoredRounds):
    """Runs a server program on Flower, and implements the `Server` interface for it.

    Args:
        grid: the Flower grid.
        store: the state that survives a crash.
        limits: requirements for nodes and their replies.
        size: number of clients, connected or not.
        recorder: recorder of metrics and evaluations; restored state comes from `store` instead.
        round_log: log of requests and replies.
        facts: returns the recorder's facts, which are stored with each commit.
        clock: seconds that the run had taken before a restart.
        log: callback that receives each event as a line of text.
        poll: seconds between two polls for replies.
    """

    def __init__(
        self,
        grid: Any,
        store: ServerStore,
        limits: NodeLimits,
        size: int,
        *,
        recorder: Recorder,
        trace: Trace,
        round_log: RoundLog,
        facts: Callable[[], Mapping[str, Any]],
        clock: float = 0.0,
        log: Callable[[str], None] = lambda text: None,
        poll: float = 0.2,
    ) -> None:
        super().__init__(size, store, recorder, trace, round_log, facts, clock)
        self.nodes, self._poll = Nodes(grid, limits, size, store.reply_path, log), poll
        self._last_accepted, self._excluded = store.last_accepted(), set(store.excluded_clients())
        self._requests = dict[int, Request]()
        self._last_broadcast: tuple[Request, TaskHeader, bytes] | None = None
        self._present: list[int] = []

    def run[T](self, program: Callable[[Server], Coroutine[Any, Any, T]]) -> T:
        """Run the program to its end.

        Raises:
            RunError: if the task fails, too few clients are left, or the program awaits something else than its server.
        """
        coroutine = program(self)
        try:
            awaited = coroutine.send(None)
        except StopIteration as stop:
            result: T = stop.value
            return result
        except RunError:
            raise
        except QuorateError as error:
            raise make_stop_error(self.size, self._done + 1, error) from error
        finally:
            with contextlib.suppress(Exception):
                coroutine.close()
        raise RunError(f"the program awaits {awaited!r}, which is not a call to its server", "don't use asyncio")

    # Called by the program; `Server` documents these methods.

    def present(self) -> Sequence[int]:
        """Poll the Flower nodes, and return the clients that are available for a request."""
        self.nodes.poll()
        self._present = self._available_clients()
        return list(self._present)

    def _available_clients(self) -> list[int]:
        """Return the clients that are connected, idle and not excluded."""
        return [client for client in self.nodes.present() if client not in self._excluded]

    def gone(self) -> Collection[int]:
        """Return the clients that are permanently excluded from the run."""
        return self._excluded

    def facts(self, client: int) -> Mapping[str, float]:
        """Return the named numbers that a client has reported about itself, or an empty mapping."""
        return self.nodes.facts.get(client, {})

    async def arrivals(self, until: float) -> bool:
        """Poll until the available clients differ from the last `present` result; return False at `until`."""
        while self._available_clients() == self._present:
            if self.now() >= until:
                return False
            self._sleep_and_poll(until)
        return True

    def _sleep_and_poll(self, until: float) -> None:
        time.sleep(max(0.0, min(self._poll, until - self.now())))
        self.nodes.poll()

    def ask(self, clients: Sequence[int], request: Request) -> None:
        """Store a request for the given clients, and send it through Flower to those for which it is new."""
        header, content = self._serialize_request(request)
        new = self._store.add_requests(clients, request.round, request.kind, header.id)
        self._round_log.record_request(new, request.bytes, request.kind)
        self._requests |= dict.fromkeys(new, request)
        now = self.now()
        for client in new:
            self._trace.record_send(self.size, client, request.bytes, now, now)
        self.nodes.send(
            [
                PendingRequest(client, header.model_copy(update={"last": self._last_accepted.get(client)}), content)
                for client in new
            ]
        )

    def _serialize_request(self, request: Request) -> tuple[TaskHeader, bytes]:
        """Return a request's header and serialized tensors, which are the same for all clients."""
        if self._last_broadcast is None or self._last_broadcast[0] is not request:
            blob = Blob(request.tensors, _CHUNK)
            header = TaskHeader(
                id="0" * 32,
                run=self._store.run,
                last=None,
                round=request.round,
                what=request.kind,
                numbers=dict(request.numbers),
                tensors=blob.specs,
                bytes=blob.bytes,
            )
            id = request_id(header, blob.sha256)
            self._last_broadcast = request, header.model_copy(update={"id": id}), blob.read(0, blob.bytes)
        return self._last_broadcast[1:]

    async def reply(self, until: float = inf) -> Reply | ClientFailure | None:
        """Poll for the next reply or client failure; return None at `until`, or if no request is open."""
        replies = self.nodes.replies
        while not replies:
            if not self.nodes.requests or self.now() >= until:
                return None
            self._sleep_and_poll(until)
        reply = replies.popleft()
        self.nodes.requests.pop(reply.client, None)
        if isinstance(reply, ClientFailure):
            self._store.close_requests([reply.client], reply.round, None, "gone")
            self._round_log.record_failure(reply.client, reply.why, reply.malicious, is_error=reply.sent_nothing)
        else:
            now = self.now()
            self._trace.record_send(reply.client, self.size, reply.bytes, now, now)
            self._round_log.record_reply_bytes(reply.bytes)
        return reply

    def accept(self, reply: Reply) -> None:
        """Record a reply as accepted in the store and the round log, and as its client's last accepted reply."""
        stored = cast(StoredReply, reply)
        self._store.accept(stored)
        self._last_accepted[reply.client] = stored.id
        self._round_log.record_accepted(reply.client)

    def refuse(self, reply: Reply, why: str, malicious: bool = False, final: bool = False) -> None:
        """Record a reply as refused and delete its file; if `final`, exclude the client permanently."""
        if final:
            self._store.exclude(reply.client, why)
            self._excluded.add(reply.client)
        self._store.refuse(reply.client, reply.round, reply.kind)
        self._round_log.record_refused(reply.client, why, malicious, final)
        cast(StoredReply, reply).path.unlink(missing_ok=True)

    def acknowledge(self, reply: Reply) -> None:
        """Close the request that a reply answers, and delete the reply's file."""
        self._store.close_requests([reply.client], reply.round, reply.kind, "over")
        cast(StoredReply, reply).path.unlink(missing_ok=True)

    def forget(self, round: int) -> None:
        """Discard a round's stored records and the cached broadcast, and log that the round restarts."""
        self._last_broadcast = None
        self._store.forget(round)
        self._round_log.record_restart()

    def request(self, reply: Reply) -> Request | None:
        """Return the request that a reply answers, or None if it is no longer in memory."""
        request = self._requests.get(reply.client)
        return request if request is not None and request.round == reply.round else None

    def release(self, clients: Sequence[int], round: int) -> None:
        """Drop the clients' requests on the server only: Flower can't recall a message, so the clients still finish."""
        self._store.close_requests(clients, round, None, "over")
        open_kinds = {client: request.header.what for client, request in self.nodes.requests.items()}
        cancelled = [client for client in clients if self.nodes.cancel(client, round)]
        self._round_log.record_stragglers([client for client in cancelled if open_kinds[client] not in SECURE_KINDS])

    def end_round(self, used: Sequence[Reply]) -> Mapping[str, Any]:
        """Drop the cached broadcast and the requests that are no longer open; return an empty mapping."""
        self._last_broadcast = None
        self._requests = {client: each for client, each in self._requests.items() if client in self.nodes.requests}
        return {}
