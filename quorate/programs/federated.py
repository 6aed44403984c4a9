"""Synchronous federated training: select clients, broadcast the model, train locally, aggregate the replies, update.

Source: McMahan et al., "Communication-efficient learning of deep networks from decentralized data", AISTATS 2017,
algorithm 1; the outer optimizer: Reddi et al., "Adaptive federated optimization", ICLR 2021, algorithm 1;
over-selection: Bonawitz et al., "Towards federated learning at scale", MLSys 2019, section 2.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Literal

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.metrics import read_directions
from quorate.core.trees import branch
from quorate.exchange.aggregators import trusted_rank
from quorate.exchange.exchange import Exchange
from quorate.federated import ClientFailure, NoClientsLeft, Reply, Request, Server
from quorate.federated.auditing.audits import check_audits, planned_audits
from quorate.federated.client_manager import ClientManager, require_averaging
from quorate.federated.client_measures import METRIC, BestModel
from quorate.federated.differential_privacy_checks import check_differential_privacy
from quorate.federated.encrypted_proofs.checks import require_all_steps
from quorate.federated.last_model import score_last_model
from quorate.federated.pooled_measures import find_pooled_measure
from quorate.federated.privacy_checks import check_privacy
from quorate.federated.private_mean import selection_name
from quorate.federated.round_settings import DAY, RoundSettings, with_round_settings
from quorate.federated.scoring import Scoring
from quorate.federated.statistics.messages import Sums
from quorate.privacy.differential.budget import BudgetSpent
from quorate.privacy.secure_aggregation import NotRecoverable
from quorate.programs import ExchangeUse, Plan, Traits, with_plan, with_traits
from quorate.training.training import Training

_BEST = "best"  # in the state of a training that may end early
_ATTEMPTS = 3  # requests that a client receives in one round at most
_TRUSTED_ATTEMPTS = 20  # the same for a trusted client, without which the run stops
_MOST_OVER_SELECTION = 1e9


@with_round_settings
def _plan(
    size: int,
    *,
    settings: RoundSettings,
    cohort: int = 10,
    over_selection: float = 0.0,
    partial: bool = False,
    late: str = "drop",
    max_staleness: int = 5,
    quorum: int = 1,
    exchange: Exchange | None = None,
    **_: object,
) -> Plan:
    """Validate the cohort, quorum, audit and privacy settings, and return a federated `Plan`."""
    check_audits(settings, exchange, size)
    if not 1 <= cohort <= size:
        raise RecipeError(f"`cohort` is a number of the {size} clients, at least 1; got {cohort}", f"cohort = {size}")
    if over_selection < 0:
        raise RecipeError(
            f"`over_selection` is a fraction of the cohort, and must not be negative; got {over_selection}",
            "over_selection = 0.3",
        )
    if not over_selection <= _MOST_OVER_SELECTION:
        raise RecipeError(
            f"`over_selection` is a fraction of the cohort, at most {_MOST_OVER_SELECTION:g}; got {over_selection:g}",
            "over_selection = 0.3",
        )
    if not 1 <= quorum <= cohort:
        raise RecipeError(
            f"`quorum` is a number of replies, 1 .. cohort ({cohort}); got {quorum}", f"quorum = {cohort}"
        )
    quorum = max(quorum, check_privacy(exchange, settings, size, cohort, late == "buffer"))
    require_all_steps(exchange, partial)
    private = check_differential_privacy(exchange, settings, over_selection=over_selection, late=late == "buffer")
    if late == "buffer":
        require_averaging(settings.algorithm, 'late = "buffer" adds late replies to a later round')
        if max_staleness < 1:
            raise RecipeError(f"`max_staleness` is in rounds, at least 1; got {max_staleness}", 'late = "drop"')
    selected = min(size, math.ceil(cohort * (1 + over_selection)))
    ending = "all replies complete a round"
    if selected > cohort:
        ending = f"the first {cohort} replies complete a round"
    if settings.deadline != DAY:
        ending += f", or at least {quorum} after {settings.deadline:g} s"
    late_replies = "dropped"
    if late != "drop":
        late_replies = f"added to the next round, up to {max_staleness} rounds late"
    idle: dict[str, str] = {}
    if not settings.audits:
        idle["program.tolerance"] = "`audits` is 0"
    if late == "drop":
        idle |= dict.fromkeys(("program.max_staleness", "program.staleness_power"), "late replies are dropped")
    return Plan(
        trainers=size,
        collective=False,
        federated=True,
        round_updates=cohort,
        exact=settings.audits > 0 and settings.tolerance == 0,
        summary=(
            ("rounds", f"{settings.rounds}: {selected} of {size} clients are selected, {ending}"),
            ("late replies", late_replies),
            *planned_audits(settings.audits, cohort),
            *private,
        ),
        sends_gradients=False,
        synchronous_rounds=True,
        max_staleness=max_staleness if late == "buffer" else 0,
        exchange_use=ExchangeUse.ENCODE | ExchangeUse.COMBINE,
        idle_settings=idle,
    )


@with_traits(Traits(accepts_own_training=True, runs_in_loop=False))
@with_plan(_plan)
@with_round_settings
async def federated(
    server: Server,
    training: Training,
    exchange: Exchange,
    *,
    settings: RoundSettings,
    cohort: int = 10,
    over_selection: float = 0.0,
    partial: bool = False,
    late: Literal["drop", "buffer"] = "drop",
    max_staleness: int = 5,
    quorum: int = 1,
) -> Tensor:
    """Train in synchronous rounds.

    A round ends with `cohort` accepted replies; or with at least `quorum` when `deadline` has passed, or when no
    selected client is left that could reply. With fewer, further clients are selected. Replies are added up in the
    order of clients, so that the result does not depend on the order in which they arrive. If the aggregator trusts a
    client, each round selects it, and waits for its reply.

    Args:
        settings: the settings that all federated programs share.
        cohort: number of replies that complete a round.
        over_selection: the fraction of the cohort that is selected in addition, to make up for stragglers.
        partial: a client that is known to be too slow does only as many steps as it can before the deadline;
            `fed_nova` weights unequal numbers of steps correctly.
        late: "drop": cancel the requests of clients that miss their round; "buffer": add their replies to the next
            round, with the weight of their staleness.
        max_staleness: rounds after which a late reply is rejected.
        quorum: minimum number of replies of a round.

    Returns:
        The parameters (d,): after the last round, or the last one that the privacy budget allows. With early
        stopping, the best ones; clients measure the last model in a further round without training.

    Raises:
        NoClientsLeft: if too few clients are present, or reply, for `patience` seconds.
        RunError: if fewer than `quorum` clients meet `require`.
    """
    accepts_late = late == "buffer"
    if accepts_late:
        most_replies = server.size
    else:
        most_replies = cohort
        max_staleness = 0
    clients = ClientManager(
        server, training, exchange, settings, cohort, partial, most_replies, accepts_late, max_staleness
    )
    clients.require_possible(quorum)
    model = clients.model
    quorum = max(quorum, check_privacy(exchange, settings, server.size, cohort, accepts_late))
    drawn = selection_name(settings.selection) == "poisson"
    policy = RoundPolicy(cohort, over_selection, quorum, max_staleness, drawn, trusted_rank(exchange.aggregator))
    stopping = training.task.early_stopping
    if stopping.metric:
        stopping = stopping.with_direction(read_directions(training.task.metrics))
    best = BestModel(stopping)
    start, state = server.restore({**model.state(), _BEST: best.state()})
    model.load(state)
    best.load(branch(state, _BEST))
    del state  # which would hold the first parameters to the end
    await clients.prepare(start)
    loss = 0.0
    with suppress(BudgetSpent):  # then the result is the model after the last complete round
        for number in range(start, settings.rounds):
            if best.has_ended:
                break
            replies = await _collect_replies(server, clients, policy, number, may_resume=number == start)
            late_count = sum(reply.round < number for reply in replies)
            discounts = None
            if late_count:
                discounts = [settings.staleness_weight(number - reply.round) for reply in replies]
            revealed = await clients.reveal(number, replies, discounts)
            if revealed is None and clients.is_secure:
                metrics = {"clients": 0.0}  # the round is lost: the model stays as it was
            else:
                measure = model.early_stopping_metric(replies, revealed)
                best.record_metric(number, measure, model.parameters)
                loss, metrics = model.update(replies, discounts, revealed=revealed)
                if not math.isnan(measure):
                    metrics[METRIC.format(best.settings.metric)] = measure
            metrics["late"] = float(late_count)
            metrics |= clients.take_audit_metrics()
            state = {**model.state(), _BEST: best.state()}
            server.commit(number + 1, loss, state, replies, metrics, model.weights(replies, discounts))
            del replies, revealed, state  # before the next ones need memory
    await clients.wait_for_return()  # for the final evaluation, if no round was left after a restart
    if stopping.metric and not best.has_ended:
        scoring = Scoring(Sums.from_exchange(exchange, server.size), find_pooled_measure(training.task))
        score = await score_last_model(server, clients, scoring, cohort, quorum)
        if score.problem and not best.since:  # the metric was still improving
            return model.parameters
        best.record_metric(settings.rounds, score.value, model.parameters)
    if best.parameters is not None:
        return best.parameters
    return model.parameters


async def _collect_replies(
    server: Server, clients: ClientManager, policy: RoundPolicy, number: int, *, may_resume: bool
) -> list[Reply]:
    """Run a round, and return its accepted replies, including late ones, in the order of clients.

    The round is restarted if secure aggregation can't complete it. The broadcast is freed on return, before the update
    needs memory.

    Args:
        number: the round's number, counted from 0.
        may_resume: whether the round may have begun before a restart of the server.
    """
    drops_late = policy.max_staleness == 0
    request = clients.request(number, ends_first=drops_late)
    round = Round(server, clients, policy, request)
    if may_resume:
        round.resume()
    while True:
        try:
            await round.run()
            break
        except NotRecoverable as error:
            server.release(sorted(round.pending), number)
            clients.restart_round(number, error, round.late)
            round = Round(server, clients, policy, request)
    stragglers = sorted(round.pending)
    clients.record_missed_deadline(stragglers)
    if drops_late:
        server.release(stragglers, number)
    return sorted(round.replies + round.late, key=lambda reply: (reply.client, reply.round))


@dataclass(frozen=True)
class RoundPolicy:
    """The rules for when a round ends.

    Args:
        cohort: number of replies that complete it.
        over_selection: the fraction of the missing replies for which extra clients are selected.
        quorum: minimum number of replies.
        max_staleness: rounds that an accepted reply may be late.
        drawn: the number of selected clients is random: all of them are waited for, and nobody replaces them.
        trusted: the client that the aggregator trusts, without whose reply no round ends.
    """

    cohort: int
    over_selection: float
    quorum: int
    max_staleness: int
    drawn: bool = False
    trusted: int | None = None


@dataclass
class Round:
    """One synchronous round, until enough replies are accepted, or its deadline has passed.

    Args:
        request: the request that the round's clients receive.
        replies: accepted replies to this round's request.
        late: accepted replies to earlier rounds.
        attempts: requests of this round that each client has received.
        pending: clients that may still reply.
        settled: clients that have replied, or are to receive no further request.
        selected: whether the selection has taken place, even if it chose no client.
        closed: no further clients can join.
        complete: it had ended before a crash of the server.
    """

    server: Server
    clients: ClientManager
    policy: RoundPolicy
    request: Request
    replies: list[Reply] = field(default_factory=list)
    late: list[Reply] = field(default_factory=list)
    attempts: dict[int, int] = field(default_factory=dict)
    pending: set[int] = field(default_factory=set)
    settled: set[int] = field(default_factory=set)
    selected: bool = False
    closed: bool = False
    complete: bool = False

    @property
    def number(self) -> int:
        """The round's number, counted from 0."""
        return self.request.round

    def resume(self) -> None:
        """Restore the requests and replies of a round that a crash of the server has interrupted."""
        selected = self.server.asked(self.number)
        accepted = self.server.accepted()
        interrupted = self.clients.interrupted_replies(self.number, accepted)
        if interrupted is not None:
            selected = [reply.client for reply in interrupted]
            accepted = interrupted
            self.complete = True
        self.attempts = dict.fromkeys(selected, 1)
        self.selected = bool(selected)
        self.closed = self.clients.prepares_rounds and len(selected) > 0
        self.replies = [reply for reply in accepted if reply.round == self.number]
        self.late = [reply for reply in accepted if reply.round < self.number]
        self.settled = {reply.client for reply in self.replies}
        self.pending = set(selected) - self.settled
        if self.pending:
            self.clients.send(sorted(self.pending), self.request)

    async def run(self) -> None:
        """Send requests and take replies until the round ends.

        Raises:
            NoClientsLeft: if fewer than `quorum` clients reply, or the trusted one does not.
        """
        await self._collect()
        if self.policy.trusted is not None:
            await self._wait_for_trusted(self.policy.trusted)
        while self.clients.checks_proofs:
            self.clients.record_missed_deadline(sorted(self.pending))
            self.server.release(sorted(self.pending), self.number)  # the key holder may be among the stragglers
            self.pending.clear()
            rejected = await self.clients.check_proofs(self.replies)
            if not rejected:
                return
            self.replies = [reply for reply in self.replies if reply.client not in rejected]
            for _ in rejected:
                self._replace_excluded()
            await self._collect()

    async def _wait_for_trusted(self, trusted: int) -> None:
        """Wait for the trusted client's reply, even beyond the deadline, and ask it again if it has dropped out.

        Raises:
            NoClientsLeft: if it does not reply for `patience` seconds, keeps failing, or its reply is rejected.
        """
        server, settings = self.server, self.clients.settings
        until = server.now() + settings.patience
        while trusted not in self.settled:
            if trusted in self.pending:
                # One that is at work has the usual time, even if that is longer than the patience.
                reply = await self.clients.reply(max(until, server.now() + settings.deadline))
                if reply is not None:
                    self._handle_reply(reply)
                elif server.now() < until:
                    self.pending.clear()
                else:
                    break
            elif self.attempts.get(trusted, 0) >= _TRUSTED_ATTEMPTS:
                break
            elif trusted in self.clients.candidates(self.settled):
                self._send([trusted])
            elif not await server.arrivals(until):
                break
        if all(reply.client != trusted for reply in self.replies):
            raise NoClientsLeft(
                f"round {self.number + 1} has no valid reply of client {trusted}, which the aggregator trusts",
                f"start client {trusted}, or raise `patience`; or trust a client that stays, by `own` in [aggregator]",
            )

    def _needs_replies(self) -> bool:
        """Return whether the round would take another reply."""
        if self.complete:
            return False
        if self.policy.drawn and self.pending:
            return True
        return len(self.replies) < self.policy.cohort

    async def _collect(self) -> None:
        """Take replies until there are enough, and select further clients if necessary."""
        server = self.server
        policy = self.policy
        settings = self.clients.settings
        until = server.now() + settings.deadline
        gives_up = math.inf
        while self._needs_replies():
            if not self.pending or server.now() >= until:
                if len(self.replies) >= policy.quorum or (policy.drawn and self.selected):
                    return
                if await self._select_more():
                    until = server.now() + settings.deadline
                    gives_up = math.inf
                else:  # no other client is present, but stragglers may still reply
                    gives_up = min(gives_up, server.now() + settings.patience)
                    until = min(server.now() + settings.deadline, gives_up)
                    if server.now() >= gives_up:
                        raise self.clients.no_clients_left(self.number)
            reply = await self.clients.reply(until)
            if reply is not None:
                arrived = server.now()
                self._handle_reply(reply)
                until += server.now() - arrived  # an audit does not count as the clients' time
            elif server.now() < until:
                self.pending.clear()

    async def _select_more(self) -> bool:
        """Select clients for the missing replies; False if none is present, but some may still reply.

        Raises:
            NotRecoverable: if too few clients can take part in secure aggregation.
        """
        if self.closed and self.pending:
            return False
        if self.closed:
            raise NotRecoverable(f"{len(self.replies)} clients have replied, but {self.policy.quorum} are needed")
        missing = self.policy.cohort - len(self.replies)
        if not self.attempts:
            await self.clients.wait_for_return()
            await self.clients.wait_for_weights(self.policy.quorum)
        candidates = await self._wait_for_candidates(missing)
        if not candidates:
            return False
        count = math.ceil(missing * (1 + self.policy.over_selection))
        if self.clients.prepares_rounds:
            selected = self.clients.select(candidates, count, self.number, sum(self.attempts.values()))
            able = await self.clients.prepare_round(self.number, selected)
            self.closed = True
            self._send(able)
        else:
            await self.clients.prepare(self.number)
            new = [client for client in candidates if client not in self.attempts]
            self._select(new or candidates, count)
        return True

    async def _wait_for_candidates(self, wanted: int) -> list[int]:
        """Return the clients that can be selected; [] if none is present, but some may still reply.

        In the first round, and after nobody was present, this waits up to `gathering` seconds for `wanted` clients.

        Raises:
            NoClientsLeft: if no client is present for `patience` seconds.
        """
        server = self.server
        settings = self.clients.settings
        if self.policy.drawn:
            wanted = server.size  # the more candidates, the less likely is each of them
        patience_ends = server.now() + settings.patience
        gathering_ends = math.inf
        is_gathering = self.number == 0 and not self.attempts
        exhausted = {client for client, attempts in self.attempts.items() if attempts >= _ATTEMPTS}
        unavailable = self.settled | self.pending | exhausted
        while True:
            candidates = self.clients.candidates(unavailable)
            if candidates:
                gathering_ends = min(gathering_ends, server.now() + settings.gathering)
                new_count = sum(client not in self.attempts for client in candidates)
                if new_count >= wanted or not is_gathering:
                    return candidates
                expected = set(range(server.size)).difference(server.gone(), candidates, unavailable)
                if not expected or server.now() >= gathering_ends:
                    return candidates
                await server.arrivals(gathering_ends)
            elif self.pending:
                return []
            else:
                is_gathering = True
                self.clients.require_unit(self.settled | exhausted)
                if not await server.arrivals(patience_ends):
                    raise self.clients.no_clients_left(self.number)

    def _select(self, candidates: list[int], count: int) -> None:
        """Select `count` of the candidates, the trusted client among them, and send them the round's request."""
        selected = []
        trusted = self.policy.trusted
        if trusted is not None and trusted in candidates and count < len(candidates):
            selected.append(trusted)
            candidates = [client for client in candidates if client != trusted]
            count -= 1
        if count:
            selected += self.clients.select(candidates, count, self.number, sum(self.attempts.values()))
        self._send(selected)

    def _send(self, selected: Sequence[int]) -> None:
        """Send the round's request to clients, and mark them as pending."""
        self.selected = True
        for client in selected:
            self.attempts[client] = self.attempts.get(client, 0) + 1
        self.pending |= set(selected)
        self.clients.send(selected, self.request)

    def _replace_excluded(self) -> None:
        """Select one client more, if one is present that has received no request in this round."""
        new = self.clients.candidates(self.settled | self.pending | self.attempts.keys())
        if new and not self.policy.drawn and not self.closed:
            self._select(new, 1)

    def _handle_reply(self, reply: Reply | ClientFailure) -> None:
        """Accept or reject a reply, perhaps to an earlier round, or record a failure."""
        current = reply.round == self.number
        if isinstance(reply, ClientFailure):
            self.clients.client_failed(reply)
            if current:
                self.pending.discard(reply.client)
                if reply.malicious:
                    self.settled.add(reply.client)
        elif current and reply.client in self.attempts and reply.client not in self.settled:
            self.pending.discard(reply.client)
            self.settled.add(reply.client)
            if self.clients.accept_or_reject(reply):
                self.replies.append(reply)
            elif reply.client in self.clients.excluded:
                self._replace_excluded()
        elif 0 < self.number - reply.round <= self.policy.max_staleness:
            if self.clients.accept_or_reject(reply):
                self.late.append(reply)
        elif current:
            self.server.refuse(reply, "it answers no request of this round")
        else:
            self.server.refuse(reply, f"it belongs to round {reply.round + 1}, but arrived in round {self.number + 1}")
