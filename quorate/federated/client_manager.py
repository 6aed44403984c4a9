"""The server's client handling, shared by all federated programs: selection, requests, and acceptance of replies."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import torch

from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.exchange.exchange import Exchange
from quorate.federated import ClientFailure, NoClientsLeft, Reply, Request, Server
from quorate.federated.algorithms import Algorithm
from quorate.federated.auditing.audits import Audits, make_audits, make_upload_audits
from quorate.federated.client import Client
from quorate.federated.failures import FailureLog
from quorate.federated.participants import CONNECTIONS
from quorate.federated.private_mean import OWN_LIMIT, Accounts
from quorate.federated.private_updates import find_privacy, protects_clients
from quorate.federated.protected_updates import ATTEMPT, Revealed
from quorate.federated.protection import choose_protection
from quorate.federated.round_settings import RoundSettings, least_samples
from quorate.federated.secure_rounds import SecureRounds
from quorate.federated.server_model import ServerModel
from quorate.privacy.secure_aggregation import NotRecoverable
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.federated.auditing.upload_audits import UploadAudits
    from quorate.federated.encrypted_proofs.rounds import ProvenRounds

_SAFETY = 0.8  # share of the deadline that the steps of a slow client may take
_ATTEMPTS = 5  # failed attempts at secure aggregation before giving up


class UnitTooSmall(NotRecoverable):
    """A round needs a client whose weight exceeds the unit of its secure sum, and has to begin anew."""


class ClientManager:
    """Selects clients, sends them requests, accepts or rejects their replies, and measures their speed.

    Args:
        server: the engine's `Server`.
        training: the task's model, and the run's random stream.
        exchange: codecs and aggregator of the clients' updates.
        settings: the program's round settings.
        replies: number of replies per model update.
        partial: whether a client that would miss the deadline does fewer steps.
        most: maximum number of replies per model update; None: `replies`.
        discounted: whether the weight of a reply depends on its staleness.
        max_staleness: number of model updates by which a reply may be late.
    """

    def __init__(
        self,
        server: Server,
        training: Training,
        exchange: Exchange,
        settings: RoundSettings,
        replies: int,
        partial: bool = False,
        most: int | None = None,
        discounted: bool = False,
        max_staleness: int = 0,
    ) -> None:
        """Build the server's model, and set up the recipe's privacy accounting and secure aggregation."""
        downlink = Exchange(settings.downlink)
        algorithm = settings.algorithm
        size = server.size
        clients = Client(training, algorithm, settings.local, exchange, downlink, size, held_out=settings.held_out)
        self.model = ServerModel(
            training, exchange, downlink, algorithm, settings.outer_optimizer, size, replies, max_staleness
        )
        self.settings = settings
        self.excluded: set[int] = set()
        """Clients whose replies were found to be forged since the program was started."""
        self._server = server
        self._rand = training.rand
        self._partial = partial
        self._replies = replies
        self._accounts = None
        privacy = find_privacy(exchange)
        if privacy is not None:
            self._accounts = Accounts(privacy, settings.selection, settings.rounds, settings.batch, settings.epochs)
            if protects_clients(privacy):
                self._rand = server.secret()  # sampling protects a client only if nobody can tell who was drawn
        protected = choose_protection(clients.uplink, clients.algorithm, training, size)
        self._secure: SecureRounds | None = None
        self._proofs: ProvenRounds | None = None
        if protected is not None and protected.has_proofs:
            from quorate.federated.encrypted_proofs import rounds

            self._proofs = rounds.ProvenRounds(server, protected, settings, replies, self._accept_or_reject)
            self._secure = self._proofs
        elif protected is not None:
            accept = self._accept_or_reject
            self._secure = SecureRounds(server, protected, settings, most or replies, discounted, accept)
        share = settings.audits / replies
        self._audits: Audits | UploadAudits | None
        self._restarted_round = 0
        self._restarts = 0  # of that round
        if self._secure is None:
            self._audits = make_audits(server, clients, share, settings.tolerance)
        else:
            self._audits = make_upload_audits(server, clients, share, self._secure)
            noted = server.noted(ATTEMPT)
            if noted:
                self._restarted_round, self._restarts = json.loads(noted)
        self._round = 0
        self._returned = False  # clients have had time to reconnect after a restart of the server
        self._reported = set[int]()  # clients whose facts are known
        self._failed_attempts = 0  # at secure aggregation, since the last sum or reconnection
        self._failing_since = 0.0
        self._connections: list[float | None] = []  # how often each client had connected at the last failed attempt
        self._failures = FailureLog()

    def require_possible(self, count: int) -> None:
        """Raise if all clients have reported their facts, and fewer than `count` of them meet the recipe's `require`.

        Args:
            count: number of clients that are needed.

        Raises:
            RunError: if too few clients qualify; the message gives the largest values that clients reported.
        """
        reported = list[Mapping[str, float]]()
        fitting = 0
        for client in range(self._server.size):
            facts = self._server.facts(client)
            reported.append(facts)
            if self._meets_requirements(facts):
                fitting += 1
            if fitting >= count:
                return
        require = {"samples": least_samples(self.settings.require)} | (self.settings.require or {})
        if all(reported):
            maxima = {name: max(facts.get(name, -math.inf) for facts in reported) for name in require}
            have = ", ".join(f"{name} = {value:g}" for name, value in maxima.items() if value > -math.inf)
            few = f"{fitting} of {len(reported)} clients meet `require`, but {count} are needed"
            least = ", ".join(f"{name} = {value:g}" for name, value in require.items())
            raise RunError(
                f"{few}; the maximum of all clients: {have or 'none reports it'}",
                f"lower `require` in [program], now {{{least}}}; an update of very few samples may reveal them",
            )

    def _meets_requirements(self, facts: Mapping[str, float]) -> bool:
        """Return whether a client's reported facts reach all minimums of the `require` setting."""
        require = self.settings.require or {}
        enough = facts.get("samples", math.inf) >= least_samples(require)
        return enough and all(facts.get(name, -math.inf) >= least for name, least in require.items())

    async def wait_for_return(self) -> None:
        """After a server restart, wait once for previously known clients to reconnect, for at most `gathering` seconds.

        Otherwise the order in which they reconnect would decide who is selected.
        """
        if self._returned:
            return
        self._returned = True
        server = self._server
        missing = set(self.model.known.samples)
        until = server.now() + self.settings.gathering
        while missing:
            server.present()  # sets the baseline that `arrivals` compares with
            missing = {client for client in missing if not server.facts(client)}.difference(server.gone())
            if missing and not await server.arrivals(until):
                return

    async def wait_for_weights(self, count: int) -> None:
        """With secure aggregation, wait until `count` clients have reported their numbers of samples.

        A sum needs these clients anyway, and the unit of its weights has to be chosen before its first request.

        Raises:
            NoClientsLeft: if none connects for `patience` seconds.
        """
        server = self._server
        while self._secure is not None and len(self._reported) < count:
            server.present()  # sets the baseline that `arrivals` compares with
            self._reported = {client for client in range(server.size) if server.facts(client)}
            if len(self._reported) < count and not await server.arrivals(server.now() + self.settings.patience):
                raise self.no_clients_left(self._round)

    def candidates(self, excluded: Collection[int]) -> list[int]:
        """Return the clients that could be selected now, in ascending order, except those in `excluded`."""
        eligible = self._eligible_clients(excluded)
        if self._secure is None:
            return eligible
        return [client for client in eligible if self._secure.unit.fits(self._round, client)]

    def require_unit(self, excluded: Collection[int]) -> None:
        """Abort an attempt at a round without candidates if an eligible client's weight exceeds the secure sum's unit.

        Args:
            excluded: clients to ignore, as in `candidates`.

        Raises:
            UnitTooSmall: if there is such a client, so that the round must restart with a larger unit.
        """
        if self._secure is None:
            return
        for client in self._eligible_clients(excluded):
            if not self._secure.unit.fits(self._round, client):
                raise UnitTooSmall(f"client {client} has too many samples for the secure sum of this round")

    def _eligible_clients(self, excluded: Collection[int]) -> list[int]:
        """Return the present, non-excluded clients that meet `require` and have privacy budget left."""
        present = [client for client in self._server.present() if client not in excluded]
        found = self._filter_by_privacy_budget(present, self._replies)
        if self.settings.require:
            found = [client for client in found if self._meets_requirements(self._server.facts(client))]
        known = self.model.known.samples
        for client in found:
            if client in known:
                continue
            facts = self._server.facts(client)
            if "samples" in facts:
                self.model.learn("samples", client, facts["samples"])
        if self.settings.require:
            return found
        least = least_samples(None)
        return [client for client in found if known.get(client, least) >= least]

    def _filter_by_privacy_budget(self, clients: list[int], drawn: int) -> list[int]:
        """Return the `clients` whose own epsilon limits allow a round that selects `drawn` of them."""
        accounts = self._accounts
        among = len(clients)
        if accounts is None:
            return clients
        limits = {client: self._server.facts(client).get(OWN_LIMIT, math.inf) for client in clients}
        kept = [each for each in clients if accounts.affords(each, limits[each], drawn, among)]
        if len(kept) == among:
            return kept
        return self._filter_by_privacy_budget(kept, drawn)  # the remaining clients are now selected more often

    def select(self, candidates: Sequence[int], count: int, round: int, requests: int) -> list[int]:
        """Select `count` candidates, or all if there are no more.

        Args:
            requests: number of requests sent so far, so that no two selections of a run use the same random numbers.
        """
        known = self.model.known
        if self._accounts is not None:
            candidates = self._filter_by_privacy_budget(list(candidates), count)
            known = self._accounts.hide_statistics(known)
            if not candidates:
                raise NoClientsLeft(
                    f"round {round + 1}: selecting {count} clients would exceed the `max_epsilon` of each one present",
                    "raise `max_epsilon` in the clients' recipes, or lower `over_selection`; then `quorate resume`",
                )
            self._accounts.charge_selection(round, requests, count, len(candidates))
        rand = self._rand.fold("selection", round, requests)
        return self.settings.selection(candidates, count, rand, known)

    def request(self, round: int, ends_first: bool = False) -> Request:
        """Return the request of a round: the encoded broadcast, and the factor of the learning rate.

        Args:
            ends_first: See `ServerModel.broadcast`.
        """
        self._round = round
        self._failures.begin_round()
        factor = self.settings.learning_rate(round, self._server.size)
        numbers = {}
        if factor != 1:
            numbers["factor"] = factor
        request = Request(round, self.model.broadcast(round, ends_first), numbers)
        if self._proofs is not None:
            self._proofs.begin(request)
        return request

    def add_protection_data(self, request: Request, clients: Collection[int] = ()) -> Request:
        """Return the request with the data that its clients need for secure aggregation; unchanged if that is off."""
        if self._secure is None:
            return request
        request = self._secure.request(request, clients)
        attempt = self._restart_count(request.round)
        if not attempt:
            return request
        return replace(request, numbers={**request.numbers, ATTEMPT: float(attempt)})

    def _restart_count(self, round: int) -> int:
        """Return how many times a round has been restarted."""
        if round != self._restarted_round:
            return 0
        return self._restarts

    async def reply(self, until: float) -> Reply | ClientFailure | None:
        """Wait for the next reply to a training request; see `Server.reply`."""
        if self._secure is not None:
            return await self._secure.reply(until)
        return await self._server.reply(until)

    async def prepare(self, round: int) -> None:
        """Set up secure aggregation before the first round, and in later rounds for clients that have lost their keys.

        Raises:
            NotRecoverable: if clients are missing that hold keys.
        """
        self._round = round
        if self._secure is not None and not self._secure.per_round:
            await self._secure.prepare(round, self._server.present())

    async def prepare_to_resume(self, round: int) -> None:
        """Prepare secure aggregation for requests that are sent again after a restart, with the same keys if possible.

        Raises:
            NotRecoverable: if clients are missing that hold keys.
        """
        if self._secure is not None and not self._secure.restore_announcement():
            await self.prepare(round)

    @property
    def has_restored_requests(self) -> bool:
        """Whether a checkpoint has restored all requests of secure aggregation, with the replies that had arrived."""
        return self._secure is not None and self._secure.backlog.restored

    @property
    def is_secure(self) -> bool:
        """Whether the server can read sums of updates only."""
        return self._secure is not None

    @property
    def prepares_rounds(self) -> bool:
        """Whether secure aggregation is set up for each round's clients, so that no other client can join the round."""
        return self._secure is not None and self._secure.per_round

    async def prepare_round(self, round: int, clients: Sequence[int]) -> list[int]:
        """Prepare the selected clients of a round, and return those that can take part.

        Raises:
            NotRecoverable: if too few can.
        """
        assert self._secure is not None
        return sorted(await self._secure.prepare(round, clients))

    def restart_round(self, round: int, error: NotRecoverable, late: Sequence[Reply] = ()) -> None:
        """Discard the requests and replies of a round that had too few clients, or too small a weight unit.

        Args:
            late: accepted replies to earlier rounds, which are discarded, too.

        Raises:
            NotRecoverable: if another attempt would not help.
            NoClientsLeft: in its place, if the round has failed because of the clients' own errors.
        """
        can_restart = self.prepares_rounds or isinstance(error, UnitTooSmall)
        if self._secure is None or not can_restart or self._should_give_up():
            raise self._failures.add_cause(f"round {round + 1}", error)
        self._restarts = self._restart_count(round) + 1
        self._restarted_round = round
        # Also after a crash, a request must differ from those of earlier attempts.
        self._server.note(ATTEMPT, json.dumps([round, self._restarts]))
        for reply in late:
            self._server.refuse(reply, f"round {round + 1} begins anew: {error.problem}")
        self._server.forget(round)
        self._secure.unit.reset()

    def _should_give_up(self) -> bool:
        """Count a failed attempt at secure aggregation, and return whether retrying is pointless.

        It is pointless if no client has reconnected during several attempts, or if `patience` has run out.
        """
        server = self._server
        if not self._failed_attempts:
            self._failing_since = server.now()
        connections = [server.facts(client).get(CONNECTIONS) for client in range(server.size)]
        if connections != self._connections:
            self._connections = connections
            self._failed_attempts = 0
        self._failed_attempts += 1
        waited = server.now() - self._failing_since
        return self._failed_attempts >= _ATTEMPTS or waited > self.settings.patience

    def interrupted_replies(self, round: int, replies: Sequence[Reply]) -> list[Reply] | None:
        """Return the replies whose sum was being revealed when the server crashed; None if there was no such sum."""
        if self._secure is None:
            return None
        return self._secure.interrupted_replies(round, replies)

    async def reveal(
        self, round: int, replies: Sequence[Reply], discounts: Sequence[float] | None = None
    ) -> Revealed | None:
        """Return the mean of protected updates.

        Returns:
            None if the round is lost, or without secure aggregation, where the server reads each update.

        Raises:
            RunError: if too few clients reply in several consecutive rounds, or a client has spent its privacy budget.
        """
        if self._accounts is not None:
            self._accounts.charge_sum(round, [reply.client for reply in replies])
        if self._secure is None:
            return None
        try:
            revealed = await self._secure.reveal(round, replies, discounts)
        except NotRecoverable as error:  # some may have revealed a part of the sum, and must not reveal another one
            if self._should_give_up():
                raise
            for reply in replies:
                self._server.leave_out(reply, f"the round is lost: {error.problem}")
            return None
        self._failed_attempts = 0
        for reply in replies:
            if reply.client in revealed.invalid:
                self._server.leave_out(reply, revealed.invalid[reply.client])
        for client, why in revealed.invalid.items():
            self.excluded.add(client)
            self.client_failed(ClientFailure(client, round, why, malicious=True))
        return revealed

    def send(self, clients: Sequence[int], request: Request) -> None:
        """Send a request to clients, limiting each slow client to the steps that it can do before the deadline."""
        if not clients:
            return
        self.charge(clients, request.round)
        request = self.add_protection_data(request, clients)
        limits = {client: self._step_limit(client) for client in clients}
        for client in clients:
            self.model.learn("since", client, self._server.now())
            self.model.learn("times", client, self.model.known.times.get(client, 0) + 1)
        unlimited = [client for client in clients if limits[client] is None]
        if unlimited:
            self._server.ask(unlimited, request)
        for steps in sorted({limit for limit in limits.values() if limit is not None}):
            slow = [client for client in clients if limits[client] == steps]
            self._server.ask(slow, replace(request, numbers={**request.numbers, "steps": float(steps)}))

    def charge(self, clients: Sequence[int], round: int, resumed: bool = False) -> None:
        """Charge a training request to the privacy budgets of clients that add their own noise, before it is sent.

        Args:
            resumed: Whether the clients already had this request when the server stopped.
        """
        if self._accounts is not None and clients:
            known = self.model.known.samples
            samples = {each: self._server.facts(each).get("samples", known.get(each, 0.0)) for each in clients}
            self._accounts.charge_requests(round, samples, resumed)

    def _step_limit(self, client: int) -> int | None:
        """Return the maximum number of local steps that a client can do before the deadline; None for no limit."""
        rate = self.model.known.rates.get(client)
        if not self._partial or rate is None:
            return None
        possible = max(1, math.floor(_SAFETY * self.settings.deadline * rate))
        if possible >= self._full_step_count(client):
            return None
        return possible

    def _full_step_count(self, client: int) -> float:
        """Return the number of local steps in a client's full round; inf if its number of samples is unknown."""
        samples = self.model.known.samples.get(client)
        batch = self.settings.batch
        if samples is None:
            return math.inf
        if batch == "full":
            return self.settings.epochs
        return self.settings.epochs * math.ceil(samples / batch)

    def accept_or_reject(self, reply: Reply) -> bool:
        """Validate and perhaps audit a reply, and accept or reject it; return whether it was accepted."""
        if self._secure is not None:
            decision = self._secure.take_decision(reply)
            if decision is not None:
                return decision
        return self._accept_or_reject(reply)

    def _accept_or_reject(self, reply: Reply) -> bool:
        """Validate and possibly audit a reply, accept or refuse it, and return whether it was accepted."""
        if not self._check_content(reply) or not self._audit(reply):
            return False
        self._server.accept(reply)
        self._failures.forget(reply.client)
        self._measure_speed(reply)
        return True

    def _check_content(self, reply: Reply) -> bool:
        """Return whether a reply can be aggregated, and refuse it if not."""
        error = self.model.validate(reply)
        if error is not None:
            self.client_failed(ClientFailure(reply.client, reply.round, error, malicious=True))
            self._server.refuse(reply, error, malicious=True)
            return False
        if self._secure is not None:
            error = self._secure.unit.find_problem(self._round, reply)
            if error is not None:
                self._server.refuse(reply, error)
                return False
        if self._proofs is not None:
            error = self._proofs.admit(reply)
            if error is not None:
                self.client_failed(ClientFailure(reply.client, reply.round, error, malicious=True))
                self._server.refuse(reply, error, malicious=True)
                return False
        return True

    def _audit(self, reply: Reply) -> bool:
        """Return whether a reply passes its audit, if it is drawn for one; if not, refuse it, and exclude a forger."""
        if self._audits is None:
            return True
        try:
            forgery = self._audits.find_forgery(reply)
        except QuorateError as failure:
            if self._secure is not None and isinstance(failure, RunError):  # an auditor stays away
                raise
            why = f"it can't be recomputed: {failure.problem}"
            self.client_failed(ClientFailure(reply.client, reply.round, why))
            self._server.refuse(reply, why)
            return False
        if forgery is not None:
            self.client_failed(ClientFailure(reply.client, reply.round, f"excluded: {forgery}", malicious=True))
            self.excluded.add(reply.client)
            self._server.refuse(reply, forgery, malicious=True, final=True)
            return False
        return True

    @property
    def checks_proofs(self) -> bool:
        """Whether accepted replies have to pass `check_proofs` before they are summed."""
        return self._proofs is not None

    async def check_proofs(self, replies: Sequence[Reply]) -> set[int]:
        """Check the encrypted proofs of a round's accepted replies; reject those that fail, and return their clients.

        Raises:
            RunError: If the key holder does not answer, or too few clients are left for a sum.
        """
        assert self._proofs is not None
        rejections = await self._proofs.check(replies)
        for reply, why, is_forged in rejections:
            if is_forged:
                self.excluded.add(reply.client)
            self.client_failed(ClientFailure(reply.client, reply.round, why, malicious=is_forged))
            self._server.leave_out(reply, why)
            self._server.refuse(reply, why, malicious=is_forged, final=is_forged)
        self._proofs.require_clients(self.excluded)
        return {each.reply.client for each in rejections}

    def take_audit_metrics(self) -> dict[str, float]:
        """Return the metrics of audits or encrypted proofs since the last call, such as `audited`; {} without them."""
        if self._proofs is not None:
            return self._proofs.take_metrics()
        if self._audits is None:
            return {}
        done = self._audits.done
        self._audits.done = 0
        return {"audited": float(done)}

    def _measure_speed(self, reply: Reply) -> None:
        """Record a client's response time and steps per second in the server's client statistics."""
        since = self.model.known.since.get(reply.client)
        steps = reply.numbers["steps"]
        if since is not None:
            seconds = self._server.now() - since
            self.model.learn("seconds", reply.client, seconds)
            if seconds > 0 and steps > 0:
                self.model.learn("rates", reply.client, steps / seconds)

    def record_missed_deadline(self, clients: Sequence[int]) -> None:
        """Record that clients have not replied by the deadline, estimating their time as twice the time waited."""
        known = self.model.known
        now = self._server.now()
        deadline = self.settings.deadline
        for client in clients:
            waited = now - known.since.get(client, now)
            if waited >= deadline > 0:
                self.model.learn("seconds", client, 2 * waited)
                steps = min(self._step_limit(client) or math.inf, self._full_step_count(client))
                if steps < math.inf:
                    self.model.learn("rates", client, steps / (2 * waited))

    def client_failed(self, failure: ClientFailure) -> None:
        """Remember why a client failed, for the error that ends a run."""
        if self._accounts is not None and failure.sent_nothing:
            self._accounts.keep_charge(failure.round, failure.client)
        self._failures.record(failure)

    def no_clients_left(self, rounds: int) -> NoClientsLeft:
        """Build the error that ends a run because too few clients are left.

        Args:
            rounds: number of completed rounds.
        """
        return self._failures.build_error(
            f"round {rounds + 1}",
            f"too few clients were present, or replied, for {self.settings.patience:g} seconds",
            "start clients, lower `quorum`, or raise `patience`",
        )


def require_averaging(algorithm: Algorithm, why: str) -> None:
    """Reject an algorithm whose server keeps state besides the model, since all replies must be based on that state.

    Args:
        why: clause for the error message that says why replies of different rounds would be combined.

    Raises:
        RecipeError: naming the algorithm.
    """
    if algorithm.init(torch.zeros(1)):
        raise RecipeError(
            f"{type(algorithm).__name__} needs replies of one round, because its server has a state, but {why}",
            '[algorithm]\nname = "fed_avg"',
        )
