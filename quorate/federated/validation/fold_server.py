"""Train a fold's model in additional rounds of a federation, after the model on all rows has been trained.

The program is the same; it only gets a `FoldServer` in place of the engine's server. Rounds keep counting up, so that
masks of secure aggregation are never used twice, and clients stay connected.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf

import torch

from quorate.core.prng import Rand
from quorate.core.trees import Tree, branch, leaf
from quorate.federated import ClientFailure, Reply, Request, Server
from quorate.federated.folds import Fold
from quorate.federated.local import FIRST_ROUND
from quorate.federated.scoring import SCORING


@dataclass
class FoldServer:
    """The `Server` of one fold's training. It records nothing in the run's own files.

    Args:
        server: The engine's server.
        first: The number of the training's first round.
        saved: The last tree that `save` has received before an interruption; {} if there is none.
        save: Stores the training's progress durably; None if an interrupted training begins again.
    """

    server: Server
    fold: Fold
    first: int
    saved: Tree
    save: Callable[[Tree], None] | None = None

    def __post_init__(self) -> None:
        """Restore the round number and the clients' participation counts from `saved`, or initialise both."""
        self.took_part = leaf(self.saved, "took_part").clone() if self.saved else torch.zeros(self.size).long()
        """The number of rounds (clients,) in which each client's update was used."""
        self._round = int(leaf(self.saved, "round")) if self.saved else self.first

    @property
    def size(self) -> int:
        """The number of clients, present or not."""
        return self.server.size

    def facts(self, client: int) -> Mapping[str, float]:
        """Return a client's facts. The site that is left out has no samples, but it may still hold keys for others."""
        facts = self.server.facts(client)
        return {**facts, "samples": 0.0} if facts and self.fold == Fold("leave_one_site_out", client) else facts

    def ask(self, clients: Sequence[int], request: Request) -> None:
        """Send a request to clients, adding the fold's numbers and first round to one for training or a score."""
        if request.kind == "train" or SCORING in request.numbers:
            numbers = {**request.numbers, **self.fold.numbers, FIRST_ROUND: float(self.first)}
            request = replace(request, numbers=numbers)
        self.server.ask(clients, request)

    async def reply(self, until: float = inf) -> Reply | ClientFailure | None:
        """Wait for the next reply. One that doesn't name the fold is refused: its client has trained on all rows."""
        reply = await self.server.reply(until)
        if reply is None or isinstance(reply, ClientFailure) or reply.kind != "train":
            return reply
        if self.fold.numbers.items() <= reply.numbers.items():
            return reply
        why = f"it has not left out {self.fold.describe()}"
        self.server.refuse(reply, why)
        return ClientFailure(reply.client, reply.round, why)

    def accepted(self) -> Sequence[Reply]:
        """Return the accepted training replies of the fold's current round."""
        return [each for each in self.server.accepted() if (each.round, each.kind) == (self._round, "train")]

    def restore(self, state: Tree) -> tuple[int, Tree]:
        """Return the fold's saved round and state, discarding that round's replies; else `(first, state)`."""
        if not self.saved:
            return self.first, state
        self.server.forget(self._round - 1)  # the server may have crashed before `commit` did so
        return self._round, branch(self.saved, "state")

    def commit(
        self,
        round: int,
        loss: float,
        state: Tree,
        used: Sequence[Reply],
        metrics: Mapping[str, float] | None = None,
        weights: Sequence[float] | None = None,
    ) -> None:
        """Count the clients used, pass the fold's state to `save`, and discard the finished round's replies."""
        if (metrics or {}).get("clients"):  # else the round's secure sum is lost
            self.took_part[[reply.client for reply in used]] += 1
        if self.save is not None:
            self.save({"round": torch.tensor(round), "took_part": self.took_part, "state": state})
        self.server.forget(round - 1)
        self._round = round

    def should_checkpoint(self, round: int) -> bool:
        """Return whether a `save` callback is set, regardless of the round."""
        return self.save is not None

    async def arrivals(self, until: float) -> bool:
        """Wait until the set of present clients changes; return False if the time `until` passes first."""
        return await self.server.arrivals(until)

    def now(self) -> float:
        return self.server.now()

    def present(self) -> Sequence[int]:
        """Return the clients that can be selected now."""
        return self.server.present()

    def gone(self) -> Collection[int]:
        """Return the clients that are not worth waiting for, although they may come back."""
        return self.server.gone()

    def accept(self, reply: Reply) -> None:
        self.server.accept(reply)

    def refuse(self, reply: Reply, why: str, malicious: bool = False, final: bool = False) -> None:
        self.server.refuse(reply, why, malicious, final)

    def leave_out(self, reply: Reply, why: str) -> None:
        """Record that an accepted reply's update is left out of the next committed model, and why."""
        self.server.leave_out(reply, why)

    def request(self, reply: Reply) -> Request | None:
        """Return the request that a pending reply answers; None if the request was lost in a crash."""
        return self.server.request(reply)

    def secret(self) -> Rand:
        """Return the wrapped server's random stream that clients can't predict."""
        return self.server.secret()

    def release(self, clients: Sequence[int], round: int) -> None:
        """Cancel a round's requests to the given clients."""
        self.server.release(clients, round)

    def asked(self, round: int) -> Sequence[int]:
        """Return the clients that were already selected in an uncommitted round."""
        return self.server.asked(round)

    def acknowledge(self, reply: Reply) -> None:
        """Notify a client that its reply was received, without storing the reply."""
        self.server.acknowledge(reply)

    def note(self, name: str, text: str) -> None:
        """Durably store a short text under `name` on the wrapped server."""
        self.server.note(name, text)

    def noted(self, name: str) -> str | None:
        """Return the text that `note` stored under `name`, or None."""
        return self.server.noted(name)

    def forget(self, round: int) -> None:
        """Discard a round's requests and replies on the wrapped server."""
        self.server.forget(round)
