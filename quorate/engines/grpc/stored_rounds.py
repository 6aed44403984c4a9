"""The base class of federation servers: rounds, clock and notes that survive a crash."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, cast

from quorate.core.prng import Rand
from quorate.core.trees import Tree
from quorate.engines import Recorder
from quorate.engines.grpc.server_storage import PreparedCommit, ServerStore, StoredReply
from quorate.engines.trace import Trace
from quorate.federated import Reply
from quorate.federated.round_log import RoundLog


class StoredRounds:
    """Implements the `Server` methods that involve no client; the arguments are those of `FederationServer`."""

    def __init__(
        self,
        size: int,
        store: ServerStore,
        recorder: Recorder,
        trace: Trace,
        round_log: RoundLog,
        facts: Callable[[], Mapping[str, Any]],
        clock: float,
    ) -> None:
        """Set up a server's crash-safe round records, start its clock at `clock`, and draw a secret seed."""
        self.size, self._store, self._recorder, self._trace = size, store, recorder, trace
        self._round_log, self._facts, self._clock = round_log, facts, clock
        self._started, self._done = time.monotonic(), 0
        self._secret = Rand(secrets.randbits(62))

    def now(self) -> float:
        """Return the run's elapsed seconds, including those before it was resumed."""
        return self._clock + time.monotonic() - self._started

    def secret(self) -> Rand:
        """Return the server's private random generator, seeded from the operating system at startup."""
        return self._secret

    def note(self, name: str, text: str) -> None:
        """Store a text under a name, so that it survives a crash of the server."""
        self._store.note(name, text)

    def noted(self, name: str) -> str | None:
        """Return the text that `note` has stored under a name, or None."""
        return self._store.noted(name)

    def asked(self, round: int) -> Sequence[int]:
        """Return the clients that were sent a request in the given round."""
        return self._store.requested_clients(round)

    def accepted(self) -> Sequence[Reply]:
        """Return the stored replies that were accepted and that no committed round has used yet."""
        return self._store.accepted()

    def should_checkpoint(self, round: int) -> bool:
        """Return True: the server's state is saved after every round."""
        return True

    def restore(self, state: Tree, open_clients: Collection[int] = ()) -> tuple[int, Tree]:
        """Rebuild the round log and finish an interrupted commit; return the completed rounds and the state."""
        self._done, state, _ = self._recorder.restore(0, state, {})
        self._round_log.record_request(
            [client for client in self._store.requested_clients(self._done) if client not in open_clients], 0
        )
        self._round_log.record_missing_exclusions(self._store.excluded_clients())
        for reply in self._store.accepted():
            self._round_log.record_accepted(reply.client)
        if (prepared := self._store.load_prepared_commit()) is not None:
            self._round_log.load_events(prepared.records["events"])
            state = prepared.state
            self._record_and_commit(prepared, self.end_round(prepared.used))
        return self._done, state

    def leave_out(self, reply: Reply, why: str) -> None:
        """Record in the round log why a client's reply is not used."""
        self._round_log.record_left_out(reply.client, why)

    def end_round(self, used: Sequence[Reply]) -> Mapping[str, Any]:
        """Release the round's temporary state, and return extra facts to store with its commit."""
        raise NotImplementedError

    def commit(
        self,
        round: int,
        loss: float,
        state: Tree,
        used: Sequence[Reply],
        metrics: Mapping[str, float] | None = None,
        weights: Sequence[float] | None = None,
    ) -> None:
        """End a round: durably prepare its state first, then record its metrics and commit it."""
        more, stored = self.end_round(used), [cast(StoredReply, reply) for reply in used]
        records = {
            "loss": float(loss),
            "metrics": {name: float(value) for name, value in (metrics or {}).items()},
            "weights": None if weights is None else [float(weight) for weight in weights],
            "events": self._round_log.events(),
        }
        self._store.prepare(round, state, stored, records)  # first: metrics and commitments reveal the new model, too
        self._record_and_commit(PreparedCommit(round, state, stored, records), more)

    def _record_and_commit(self, result: PreparedCommit, more: Mapping[str, Any]) -> None:
        """Write the records of a round whose result is on the disk, and commit it.

        Args:
            more: extra facts to store with the commit.
        """
        clock, round, state, records = self.now(), result.round, result.state, result.records
        self._trace.end(self.size, clock)
        self._recorder.commit(0, round, clock, records["loss"], state, {}, records["metrics"])
        self._round_log.finish_round(round, clock, state, result.used, records["weights"])
        self._store.commit(round, state, result.used, {"clock": clock, **more, **self._facts()})
        self._done = round
