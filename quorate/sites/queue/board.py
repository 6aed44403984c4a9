"""What a server with a queue knows about its clients: who is there, and in which trainings they take part."""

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
WILLING = ("accepted", "training")


@dataclass
class SiteState:
    """A client that attends, or has attended.

    Args:
        seen: when it reported last, by `time.monotonic`; None: not since the server was started.
        reporting: whether a report of it waits for an answer.
        since: when it has come, as ISO 8601 in UTC.
        left: when it has reported last.
        is_known: whether the log says that it is connected.
        decisions: by the id of each training.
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
    """What the clients of a federation think of a training, by their numbers.

    Args:
        willing: they are there, and take part.
        undecided: they are there, and have not decided yet.
        asking: there, a person has to decide.
        refusing: with the reason.
        absent: the others that are not revoked.
        ended: they have ended the training, and won't take part in it again.
    """

    willing: list[int]
    undecided: list[int]
    asking: list[int]
    refusing: dict[int, str]
    absent: list[int]
    ended: list[int] = field(default_factory=list)

    @property
    def able(self) -> int:
        """The number of clients that take part, or still may."""
        return len(self.willing) + len(self.undecided) + len(self.asking) + len(self.absent)


class Board:
    """Answers clients that attend.

    Args:
        registry: returns the clients of the federation.
        log: is called with a text and the name of a training, or "".
    """

    def __init__(self, registry: Callable[[], Registry], log: Callable[[str, str], None]) -> None:
        self._registry, self._log = registry, log
        self._offers = dict[str, Offer]()
        self._revision, self._ends = 0, False
        self._sites = dict[int, SiteState]()
        self.changed = asyncio.Event()
        """Is set when a client has come, or has decided."""
        self._offered = asyncio.Event()
        self.over = dict[str, str]()
        """Why trainings have ended early, by their ids."""

    def note_departures(self, running: str) -> None:
        """Log which clients have left.

        Args:
            running: the name of the training that runs; "": there is none.
        """
        ids = {id for id, offer in self._offers.items() if offer.name == running}
        for number, site in self._sites.items():
            if site.is_known and not site.present:
                site.is_known = False
                takes_part = any(site.decisions[id].state == "training" for id in ids & site.decisions.keys())
                text = f"`{self._name(number)}` is disconnected"
                self._log(Problem(text) if takes_part else text, running if takes_part else "")

    def offer(self, offers: Mapping[str, Offer]) -> None:
        """Tell clients of the trainings that wait or run, by their ids."""
        if offers != self._offers:
            self._offers, self._revision = dict(offers), self._revision + 1
            self._offered.set()
            self._offered = asyncio.Event()

    def end(self) -> None:
        """Answer all clients that wait, before the server ends."""
        self._ends = True
        self._offered.set()

    async def answer(self, number: int, report: Report) -> Notice:
        """Take note of a client's report, and answer when there is something new for it."""
        site = self._sites.setdefault(number, SiteState())
        if not site.is_known:
            site.since, site.is_known = now(), True
            self._log(f"`{self._name(number)}` is connected", "")
        before, site.decisions, site.quorate = site.decisions, report.decisions, report.quorate
        for id, decision in report.decisions.items():
            if decision != before.get(id) and id in self._offers:
                self._decided(number, self._offers[id].name, decision)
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

    def _decided(self, number: int, training: str, decision: Decision) -> None:
        name = self._name(number)
        if decision.state in ("refused", "failed"):
            what = "refuses" if decision.state == "refused" else "has failed"
            self._log(Problem(f"`{name}` {what}: {decision.why}"), training)
        elif decision.state == "asked":
            self._log(f"a person at `{name}` has to decide", training)
        elif decision.state == "accepted":
            self._log(f"`{name}` takes part", training)

    def _name(self, number: int) -> str:
        clients = self._registry().clients
        return clients[number].name if number < len(clients) else str(number)

    def tally(self, id: str, size: int | None = None) -> Tally:
        """Return what the clients think of a training.

        Args:
            size: The number of clients in its recipe; those that were invited later can't take part. None: all.
        """
        found = Tally([], [], [], {}, [])
        for number, client in enumerate(self._registry().clients[:size]):
            site = self._sites.get(number, SiteState())
            decision = site.decisions.get(id)
            if client.state == "revoked":
                continue
            if decision is not None and decision.state in ("refused", "failed"):
                found.refusing[number] = f"`{client.name}`: {decision.why}"
            elif decision is not None and decision.state == "ended":
                found.ended.append(number)
            elif not site.present:
                found.absent.append(number)
            elif decision is None:
                found.undecided.append(number)
            else:
                (found.asking if decision.state == "asked" else found.willing).append(number)
        return found

    def sites(self) -> list[dict[str, Any]]:
        """Return the state of all clients, as JSON holds it."""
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
