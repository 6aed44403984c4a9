"""A queue server's view of its clients: who is connected, and in which training runs they take part."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from quorate.core.log import Problem
from quorate.network.identity.client_registry import Registry
from quorate.sites.protocol import WAIT, Decision, Notice, Offer, Report
from quorate.sites.queue.entries import now

_OVER = 50  # trainings of which clients learn why they have ended
_AWAY = 10.0  # seconds without a report, after which a client is away
_BRIEFLY = 600.0  # seconds for which a client that is away is expected back


@dataclass
class SiteState:
    """The server's record of a client that is, or has been, connected.

    Args:
        seen: when it reported last, by `time.monotonic`; None: not since the server was started.
        reporting: whether one of the client's polls is waiting for an answer.
        since: when the client connected, as ISO 8601 in UTC.
        left: when the client last reported, as ISO 8601 in UTC.
        is_known: whether the log says that the client is connected.
        decisions: the client's decisions, by training id.
    """

    seen: float | None = None
    reporting: bool = False
    since: str = ""
    left: str = ""
    is_known: bool = False
    quorate: str = ""
    decisions: Mapping[str, Decision] = field(default_factory=dict)

    @property
    def present(self) -> bool:
        """Whether it is connected."""
        return self.reporting or (self.seen is not None and time.monotonic() - self.seen < _AWAY)


@dataclass(frozen=True)
class Tally:
    """The numbers of a federation's clients, grouped by their decision on one training run.

    Args:
        willing: connected clients that take part.
        undecided: connected clients that have not decided yet.
        asking: clients at which a person has to decide, also while they are disconnected.
        refusing: the reason of each client that has refused or failed.
        absent: the remaining clients that are not revoked.
        ended: clients that have already finished this training run, and won't take part in it again.
    """

    willing: list[int]
    undecided: list[int]
    asking: list[int]
    refusing: dict[int, str]
    absent: list[int]
    ended: list[int] = field(default_factory=list)
    _reasons: dict[int, str] = field(default_factory=dict, compare=False)
    """The reason that each client has given with its decision."""
    _just_left: list[int] = field(default_factory=list, compare=False)
    """The absent clients that were connected a few minutes ago."""

    @property
    def able(self) -> int:
        """The number of clients that take part, or still may."""
        return len(self.willing) + len(self.undecided) + len(self.asking) + len(self.absent)


class Board:
    """Answers the polls of connected clients with the current offers, and tracks their decisions.

    Args:
        registry: function that returns the clients of the federation.
        log: callback that receives a text and the name of a training run, or "".
    """

    def __init__(self, registry: Callable[[], Registry], log: Callable[[str, str], None]) -> None:
        """Create the queue server's empty record of training offers, connected sites and their decisions."""
        self._registry, self._log = registry, log
        self._offers = dict[str, Offer]()
        self._revision, self._ends = 0, False
        self._sites = dict[int, SiteState]()
        self.changed = asyncio.Event()
        """Set when a client has connected, or has made a decision."""
        self._offered = asyncio.Event()
        self.over = dict[str, str]()
        """Why trainings have ended early, by their ids."""

    def note_departures(self, running: str) -> None:
        """Log the clients that have disconnected since the last call.

        Args:
            running: the name of the running training run; "": there is none.
        """
        ids = {id for id, offer in self._offers.items() if offer.name == running}
        for number, site in self._sites.items():
            if site.is_known and not site.present:
                site.is_known = False
                takes_part = any(site.decisions[id].state == "training" for id in ids & site.decisions.keys())
                text = f"`{self._name(number)}` is disconnected"
                self._log(Problem(text) if takes_part else text, running if takes_part else "")

    def offer(self, offers: Mapping[str, Offer]) -> None:
        """Replace the offers of waiting and running training runs, keyed by id.

        Polling clients are woken if the offers have changed.
        """
        if offers != self._offers:
            self._offers, self._revision = dict(offers), self._revision + 1
            self._offered.set()
            self._offered = asyncio.Event()

    def end(self) -> None:
        """Answer all clients that wait, before the server ends."""
        self._ends = True
        self._offered.set()

    async def answer(self, number: int, report: Report) -> Notice:
        """Record a client's report, and return a notice once there is news for it or the poll times out."""
        site = self._sites.setdefault(number, SiteState())
        if not site.is_known:
            site.since, site.is_known = now(), True
            self._log(f"`{self._name(number)}` is connected", "")
        before = site.decisions
        site.decisions = report.decisions
        site.quorate = report.quorate
        for id, decision in site.decisions.items():
            if decision != before.get(id) and id in self._offers:
                self._log_decision(number, self._offers[id].name, decision)
        self.changed.set()
        site.reporting = True
        try:
            if report.seen == self._revision and not self._ends:
                with suppress(TimeoutError):
                    async with asyncio.timeout(WAIT):
                        await self._offered.wait()
        finally:
            site.reporting, site.seen, site.left = False, time.monotonic(), now()
        offers = [
            each.model_copy(update={"recipe": ""}) if id in report.known else each for id, each in self._offers.items()
        ]
        return Notice(revision=self._revision, trainings=tuple(offers), over=dict(list(self.over.items())[-_OVER:]))

    def _log_decision(self, number: int, training: str, decision: Decision) -> None:
        name = self._name(number)
        if decision.state in ("refused", "failed"):
            what = "refuses" if decision.state == "refused" else "has failed"
            self._log(Problem(f"`{name}` {what}: {decision.why}"), training)
        elif decision.state == "asked":
            why = f": {decision.why}" if decision.why else ""
            self._log(f"a person at `{name}` has to decide{why}", training)
        elif decision.state == "accepted":
            self._log(f"`{name}` takes part", training)

    def _name(self, number: int) -> str:
        """Return a client's registered name, or its number as text if it is not registered."""
        clients = self._registry().clients
        return clients[number].name if number < len(clients) else str(number)

    def tally(self, id: str, size: int | None = None) -> Tally:
        """Group the clients by their decision on a training run.

        Args:
            size: The number of clients in its recipe; those that were invited later can't take part. None: all.
        """
        found = Tally([], [], [], {}, [])
        for number, client in enumerate(self._registry().clients[:size]):
            site = self._sites.get(number, SiteState())
            decision = site.decisions.get(id)
            if client.state == "revoked":
                continue
            if decision is not None:
                found._reasons[number] = decision.why
            if decision is not None and decision.state in ("refused", "failed"):
                found.refusing[number] = f"`{client.name}`: {decision.why}"
            elif decision is not None and decision.state == "ended":
                found.ended.append(number)
            elif decision is not None and decision.state == "asked":
                found.asking.append(number)
            elif not site.present:
                found.absent.append(number)
                if site.seen is not None and time.monotonic() - site.seen < _BRIEFLY:
                    found._just_left.append(number)
            elif decision is None:
                found.undecided.append(number)
            else:
                found.willing.append(number)
        return found

    def sites(self) -> list[dict[str, Any]]:
        """Return the state of all clients as JSON-serializable dictionaries."""
        found = []
        for number, client in enumerate(self._registry().clients):
            site = self._sites.get(number, SiteState())
            state = "revoked" if client.state == "revoked" else "connected" if site.present else "away"
            decisions = {
                self._offers[id].name: each.model_dump() for id, each in site.decisions.items() if id in self._offers
            }
            found.append(
                {
                    "number": number,
                    "name": client.name,
                    "state": state,
                    "since": site.since if site.present else site.left,
                    "expires": client.expires.isoformat(),
                    "quorate": site.quorate,
                    "trainings": decisions,
                }
            )
        return found
