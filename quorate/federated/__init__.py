"""Federated learning: what server and clients send each other, and the interface of a server's program.

A client is idle for hours between two rounds, so it is not a process that waits but a function: `(memory, request) ->
(memory, reply)`. Only the server runs a program, over `Server`. A reply has no effect until the server accepts it: the
client keeps its old memory until it is notified of that.

Follow a round:

1. `runs/federation/server.py` and `runs/federation/client.py` start the two sides.
2. `programs/federated.py` is the server's loop over rounds. `federated/client_manager.py` selects clients and collects
   their replies.
3. `engines/grpc/server.py` and `engines/grpc/client.py` carry the messages.
4. A client trains as `federated/algorithms/fed_avg.py` says, and `federated/server_model.py` applies the aggregate.

A study uses the same connections, but sends queries for sums:

1. `programs/regression.py` runs the fit of `statistics/regression/fit.py`, which yields the queries.
2. `federated/statistics/rounds.py` sends each query to the sites, and adds up their answers.
3. `federated/statistics/site.py` answers it with `statistics/regression/site_sums.py`, which gets its rows from
   `statistics/disclosure/answers/gate.py`.
4. At a site with rules, `sites/disclosure/exit_gate.py` decides whether the answer may leave.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from math import inf
from typing import Protocol

from quorate.core.errors import RunError
from quorate.core.messages import Message, size_in_bytes
from quorate.core.prng import Rand
from quorate.core.trees import Tree


@dataclass(frozen=True)
class Request:
    """The message that the server sends to the selected clients.

    Args:
        round: round number, from 0; for an asynchronous server, the version of its model.
        tensors: the broadcast: encoded tensors by name, the same for all clients of a round.
        numbers: scalar values by name, e.g. the learning rate's `factor`.
        kind: "train", or another kind of request that clients support (`quorate/federated/client.py`).
    """

    round: int
    tensors: Mapping[str, Message]
    numbers: Mapping[str, float] = field(default_factory=dict)
    kind: str = "train"

    @cached_property
    def bytes(self) -> int:
        """Size of the encoded broadcast."""
        return sum(size_in_bytes(message) for message in self.tensors.values())


class Reply(Protocol):
    """A client's reply to a request. A real server keeps its tensors on disk, and loads them on access."""

    @property
    def client(self) -> int:
        """Number of the client."""

    @property
    def round(self) -> int:
        """The round of the request."""

    @property
    def kind(self) -> str:
        """The kind of the request."""

    @property
    def numbers(self) -> Mapping[str, float]:
        """The client's number of `samples`, its local `steps`, their mean `loss`, and the algorithm's own values."""

    def message(self, name: str) -> Message:
        """Return an encoded update by its name."""


@dataclass(frozen=True)
class InMemoryReply:
    """A reply whose tensors are in memory."""

    client: int
    round: int
    messages: Mapping[str, Message]
    numbers: Mapping[str, float]
    kind: str = "train"

    def message(self, name: str) -> Message:
        """Return an encoded update by its name."""
        return self.messages[name]

    @cached_property
    def bytes(self) -> int:
        """Size of the encoded updates."""
        return sum(size_in_bytes(message) for message in self.messages.values())


@dataclass(frozen=True)
class ClientFailure:
    """A selected client will not reply: it has disconnected or failed, or its message is malformed.

    Args:
        why: the reason, for `rounds.jsonl`.
        malicious: whether the message is one that no correct client could have sent.
        sent_nothing: whether the client itself reported an error instead of replying.
        diverged: whether that error is known to be a loss or an update that is not finite.
    """

    client: int
    round: int
    why: str
    malicious: bool = False
    sent_nothing: bool = False
    diverged: bool = False


class NoClientsLeft(RunError):
    """All clients have disconnected, and none has come back in time."""


class Server(Protocol):
    """The interface between a federation's engine and the program of its server; no call waits for ever.

    Clients have the numbers 0 .. size - 1. Requests, and the acceptance or rejection of replies, survive a crash of the
    server.
    """

    @property
    def size(self) -> int:
        """Number of clients, present or not."""

    def now(self) -> float:
        """Return the seconds since the run began: virtual in the simulator, real elsewhere."""

    def present(self) -> Sequence[int]:
        """Return the clients that can be selected now, ascending: connected, available, and without a request."""

    def gone(self) -> Collection[int]:
        """Return the clients that are not worth waiting for, although they may come back.

        These are excluded, rejected or ended clients, and those disconnected for longer than the settings allow.
        """

    def facts(self, client: int) -> Mapping[str, float]:
        """Return what a client has reported about itself: `samples`, `memory` (bytes), ...; {} before it connects."""

    async def arrivals(self, until: float) -> bool:
        """Wait until the set of present clients changes; return False if the time `until` (see `now`) passes first."""

    def ask(self, clients: Sequence[int], request: Request) -> None:
        """Send a request to clients, without waiting for their replies.

        A client that has already replied in this round (see `asked`) receives nothing; a client that still works on an
        earlier request, which was not released, continues with that. Requests of several calls in one round share their
        tensors, and may differ in their numbers.
        """

    async def reply(self, until: float = inf) -> Reply | ClientFailure | None:
        """Wait for the next reply to any request; None if `until` passes first, or no client is left with a request."""

    def accept(self, reply: Reply) -> None:
        """Accept a reply and notify its client; from now on the reply is neither lost nor counted twice."""

    def refuse(self, reply: Reply, why: str, malicious: bool = False, final: bool = False) -> None:
        """Reject a reply and notify its client; the reason is recorded.

        Args:
            final: the client is excluded from the rest of the run, also after a crash.
        """

    def leave_out(self, reply: Reply, why: str) -> None:
        """Record that the update of an accepted reply is left out of the next committed model, and why."""

    def request(self, reply: Reply) -> Request | None:
        """Return the request of a reply that is neither accepted nor rejected; None if it was lost in a crash."""

    def secret(self) -> Rand:
        """Return a random stream that clients can't predict; in a simulation it is the run's, to be reproducible."""

    def release(self, clients: Sequence[int], round: int) -> None:
        """Cancel a round's requests to clients: their replies are no longer needed."""

    def asked(self, round: int) -> Sequence[int]:
        """Return the clients already selected in an uncommitted round; empty unless the run was resumed."""

    def accepted(self) -> Sequence[Reply]:
        """Return the accepted replies that no commit has used yet; empty unless the run was resumed."""

    def acknowledge(self, reply: Reply) -> None:
        """Notify a client that its reply was received, without storing the reply; for requests outside any round."""

    def note(self, name: str, text: str) -> None:
        """Durably store a short text under `name`; it survives a crash once this call returns."""

    def noted(self, name: str) -> str | None:
        """Return the text that `note` stored under `name`, or None."""

    def forget(self, round: int) -> None:
        """Discard the requests and replies of a round that is restarted, so that its clients can be selected again."""

    def restore(self, state: Tree) -> tuple[int, Tree]:
        """Return (completed rounds, state): 0 and the given state, or those of the last commit of a resumed run."""

    def commit(
        self,
        round: int,
        loss: float,
        state: Tree,
        used: Sequence[Reply],
        metrics: Mapping[str, float] | None = None,
        weights: Sequence[float] | None = None,
    ) -> None:
        """Complete a round atomically: save the state, and delete the accepted replies that went into it.

        The state is made durable before any of it is recorded or sent.

        Args:
            round: number of completed rounds, from 1.
            loss: mean training loss of the clients.
            state: the server's state; its `parameters` (d,) are evaluated.
            used: replies that were aggregated.
            metrics: additional metrics to record.
            weights: unnormalised weight of each reply in `used`; None: unknown.
        """

    def should_checkpoint(self, round: int) -> bool:
        """Return whether the state is saved after `round` completed rounds.

        A real server saves it after every round.
        """
