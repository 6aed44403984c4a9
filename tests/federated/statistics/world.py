"""A statistic with known sums, and a simulated federation whose clients can be made to fail."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from quorate.core.settings import PrivacySettings
from quorate.engines.federated_simulator.simulator import FederationSimulator
from quorate.exchange.exchange import Exchange
from quorate.federated import ClientFailure
from quorate.federated.statistics.messages import Sums
from quorate.federated.statistics.rounds import StatisticsRounds
from quorate.federated.statistics.site import SiteStatistics
from quorate.privacy import Privacy
from quorate.privacy.secure_aggregation.key_holders import KeyHolders
from quorate.statistics import Contribution, Query
from tests.federated.homes import clients, training

SCALES = np.array([1e-8, -1.0, 1e15])


def part_of(site: int, factor: float) -> np.ndarray:
    return SCALES * factor / (site + 3)


@dataclass
class Parts:
    """Each site adds `part_of` itself, and tells its number of training rows."""

    name: str = "parts"
    description: str = "known parts"
    max_queries: int = 3
    separates_sites: bool = False
    empty: tuple[int, ...] = ()
    argument_shapes = property(lambda self: {"factor": ()})
    summed_shapes = property(lambda self: {"parts": (3,)})
    own_shapes = property(lambda self: {"rows": (1,)})

    def compute(self, site, arguments):
        rows = 0 if site.number in self.empty else site.train.count_people()
        return Contribution({"parts": part_of(site.number, arguments["factor"])}, {"rows": np.array([rows])}, rows)


def ask(*factors):
    """A procedure that returns the answers for some factors."""
    found = []
    for factor in factors:
        found.append((yield Query("parts", {"factor": np.array(factor)})))
    return found


class World(FederationSimulator):
    """A federation in which `tamper` may replace each reply, and clients in `away` are absent."""

    def __init__(self, size=4, masked=True, statistic=None, **privacy):
        self.statistic, self.away, self.kinds = statistic or Parts(), set(), []
        self.tamper = lambda reply: reply
        self.exchange = Exchange(privacy=Privacy(PrivacySettings(**privacy), KeyHolders() if masked else None))
        made = training(size)
        self.clients = replace(clients(made), uplink=self.exchange)
        vars(self.clients)["statistics"] = SiteStatistics([self.statistic], Sums.from_exchange(self.exchange, size))
        super().__init__(self.clients, made.shards)

    def present(self):
        return [client for client in super().present() if client not in self.away]

    def ask(self, clients, request):
        self.kinds.append(request.kind.split(":")[1])
        super().ask(clients, request)

    async def reply(self, until):
        reply = await super().reply(until)
        return reply if reply is None or isinstance(reply, ClientFailure) else self.tamper(reply)

    def study(self, *factors, **settings):
        """Return the answers for some factors, None if they are optional and missing; and the rounds."""
        rounds = StatisticsRounds(self, [self.statistic], self.exchange, patience=60, **settings)
        run = rounds.run_if_possible if settings.get("optional") else rounds.run
        return self.run(lambda server: run(ask(*factors))), rounds

    def drop(self, client, kind, times=1, leaves=False):
        """Lose a client's next replies of a kind."""
        left = [times]

        def tamper(reply):
            if reply.client != client or kind not in reply.kind or not left[0]:
                return reply
            left[0] -= 1
            self.away |= {client} if leaves else set()
            return ClientFailure(client, reply.round, "it was disconnected")

        self.tamper = tamper
