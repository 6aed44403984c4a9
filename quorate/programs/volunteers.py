"""Large-batch training on volunteers' machines, which have unknown speeds, come and go, and may be malicious.

A step ends when the replies hold enough samples, whoever has computed them. Each client computes as many as it can
until then, and receives the next model. Gradients that arrive too late for their step are used in a later one.

Source: Diskin et al., "Distributed deep learning in open collaborations", NeurIPS 2021 (DeDLOC), section 3.1; here the
server adds gradients up, not the volunteers.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from quorate.core.cluster import Seconds
from quorate.core.errors import QuorateError, RecipeError
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.aggregators import Aggregator, configured_f, max_byzantine
from quorate.exchange.codecs import Codec
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.federated import ClientFailure, NoClientsLeft, Reply, Request, Server
from quorate.federated.auditing.audits import require_sent_forgeries
from quorate.federated.auditing.gradient_audits import GradientAudits
from quorate.federated.batch_shares import BatchShares
from quorate.federated.client import gradient_client
from quorate.federated.failures import FailureLog
from quorate.federated.participants import Participants, clients_of_same_participant
from quorate.federated.sample_gradient import FIRST, SAMPLES
from quorate.federated.server_model import ServerModel
from quorate.federated.server_optimizer import ServerOptimizer
from quorate.programs import ExchangeUse, Plan, Traits, with_plan, with_traits
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

_UNCODED = Identity()
_STEP = "step"  # number of a request: the steps that its model has done
_POLL = 1.0  # seconds between two looks for clients that have arrived
_TICK = 1e-3  # seconds by which a real clock may be early
_FORGER = "another reply of this client, or of its volunteer, was forged"
_LONGEST_PAUSE = 60.0  # seconds until a client that keeps failing is asked again


def _plan(
    size: int,
    *,
    batch: int = 1024,
    micro_batch: int = 16,
    max_staleness: int = 5,
    staleness_power: float = 2.0,
    audits: float = 1.0,
    tolerance: float = 0.05,
    exchange: Exchange | None = None,
    **_: object,
) -> Plan:
    """Validate the batch, staleness and audit settings, and return the program's `Plan`."""
    if batch < 1:
        raise RecipeError(f"`batch` is the number of samples per step, at least 1; got {batch}", "batch = 1024")
    if not 1 <= micro_batch <= batch:
        raise RecipeError(
            f"`micro_batch` is the number of samples per forward pass, from 1 to `batch` ({batch}); got {micro_batch}",
            f"micro_batch = {min(16, batch)}",
        )
    if max_staleness < 1:
        raise RecipeError(
            f"`max_staleness` is in steps, at least 1, since the model changes while clients compute; got"
            f" {max_staleness}",
            "max_staleness = 5",
        )
    for name, value, usual in (
        ("audits", audits, "1.0"),
        ("tolerance", tolerance, "0.05"),
        ("staleness_power", staleness_power, "2.0"),
    ):
        if not 0 <= value < math.inf:
            raise RecipeError(f"`{name}` must be finite and not negative; got {value}", f"{name} = {usual}")
    if exchange is not None:
        require_sent_forgeries(exchange)
        if audits and exchange.codec.init(torch.zeros(8)):
            raise RecipeError(
                f"`audits` can't recompute updates encoded by {exchange.codec}, which keeps a residual",
                'a [[codec]] without a state, e.g. name = "qsgd"; or audits = 0, to recompute first replies only',
            )
    later = f", then {audits:g} in each step, outliers more often" if audits else ""
    return Plan(
        trainers=size,
        collective=False,
        nondeterministic=True,
        federated=True,
        replicated_data=True,
        summary=(
            ("data", "each client has all training data"),
            ("batch", f"a step ends with {batch} samples, whichever clients have computed them"),
            ("requests", f"{micro_batch} samples at first, then as many as the client computes until the step ends"),
            ("stale gradients", f"have the weight (1 + s)^-{staleness_power:g}, up to s = {max_staleness} steps"),
            ("audits", f"the server recomputes the first reply of each client{later}; forgers are excluded"),
            ("result", "depends on the order in which replies arrive: only a simulation can be repeated bit by bit"),
        ),
        sends_gradients=True,
        exchange_use=ExchangeUse.ENCODE | ExchangeUse.COMBINE,
    )


@with_traits(Traits(runs_in_loop=False))
@with_plan(_plan)
async def volunteers(
    server: Server,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    steps: int,
    batch: int = 1024,
    micro_batch: int = 16,
    learning_rate: LearningRate = constant,
    downlink: Codec = _UNCODED,
    max_staleness: int = 5,
    staleness_power: float = 2.0,
    audits: float = 1.0,
    tolerance: float = 0.05,
    patience: Seconds = 600.0,
) -> Tensor:
    """Train for a number of steps.

    Args:
        optimizer: the server's optimizer, which steps with the mean gradient.
        steps: number of updates of the model, at least 1.
        batch: samples of a step, of all clients together; the last reply of a step may add some more.
        micro_batch: samples of a forward pass on a client's machine.
        learning_rate: factor of the optimizer's learning rate, as for a single worker.
        downlink: codec of the broadcast.
        max_staleness: steps since a client received its model, above which its reply is rejected.
        staleness_power: a gradient that is s steps old has the weight (1 + s)^-power, besides its number of samples: in
            large batches, fewer samples harm less than old gradients.
        audits: expected number of replies of a step that the server recomputes, besides the first one of each client;
            fewer if that took more than a tenth of its time.
        tolerance: largest relative error of a recomputed gradient, since machines round differently; 0: equal bits.
        patience: seconds without any client, or with clients that only fail, after which the run ends with an error.

    Returns:
        The parameters (d,).

    Raises:
        NoClientsLeft: if no client is present, or all fail, for `patience` seconds.
    """
    clients = gradient_client(training, exchange, server.size, optimizer, batch, micro_batch, downlink)
    stepping = ServerOptimizer(optimizer.update(training.layout), learning_rate)
    model = ServerModel(
        training, exchange, clients.downlink, clients.algorithm, stepping, server.size, max_staleness=max_staleness
    )
    shares = BatchShares(server.size, batch, micro_batch, training.smallest_batch)
    gradients = _GradientCollector(
        server, model, shares, GradientAudits(server, clients, model.decode, audits, tolerance), batch, max_staleness
    )
    gradients.patience = patience
    gradients.least_replies = _count_needed_replies(exchange.aggregator, batch)
    gradients.reuses = isinstance(downlink, Identity)
    start, state = server.restore({**model.state(), "volunteers": gradients.state()})
    model.load(state)
    gradients.load(branch(state, "volunteers"))
    for step in range(start, steps):
        replies = await gradients.collect(step)
        discounts = [(1.0 + late) ** -staleness_power for late in gradients.staleness]
        loss, metrics = model.update(replies, discounts)
        metrics |= gradients.metrics(replies)
        state = {**model.state(), "volunteers": gradients.state()}
        server.commit(step + 1, loss, state, replies, metrics, model.weights(replies, discounts))
        del replies, state  # before the next ones need memory
    return model.parameters


def _count_needed_replies(aggregator: Aggregator, batch: int) -> int:
    """Return the fewest gradients with which an aggregator and its pre-aggregators tolerate their `f`."""
    rules = [aggregator, *getattr(aggregator, "before", ())]
    for count in range(1, batch + 1):
        if all(configured_f(rule) <= max_byzantine(rule, count) for rule in rules):
            return count
    return 1  # no number is enough, as the aggregator will say


class _GradientCollector:
    """Keeps all clients computing, and collects the gradients of one step after the other.

    A client receives no version of the model twice. If it has replied before the model has changed, the same parameters
    are sent as a further version, so that versions are as many as the steps, or more.

    Args:
        batch: number of samples that end a step.
        max_staleness: steps that an accepted gradient may be late.
    """

    patience: float
    """Seconds without a working client after which the run ends."""
    least_replies: int = 1
    """The number of replies that the aggregator needs; a step with fewer goes on beyond its batch."""
    reuses: bool
    """Whether a new version with unchanged parameters can reuse the previous broadcast's tensors."""

    def __init__(
        self,
        server: Server,
        model: ServerModel,
        shares: BatchShares,
        audits: GradientAudits,
        batch: int,
        max_staleness: int,
    ) -> None:
        self._server = server
        self._model = model
        self._shares = shares
        self._audits = audits
        self._batch = batch
        self._max_staleness = max_staleness
        self._version = self._first = 0  # the next version, and the first sample of the next request
        self._broadcast: Request | None = None
        self._received = set[int]()  # clients that have the latest version
        self._replies = list[tuple[Reply, Request | None]]()
        self._former = set[tuple[int, int]]()  # clients and rounds of replies whose senders have lost their numbers
        self._participants = Participants(server)
        self._excluded = set[int]()
        self._failures = FailureLog()
        self._failed = dict[int, int]()  # how often clients have failed since their last accepted reply in a step
        self._paused = dict[int, float]()  # until when they are asked for nothing
        self._gives_up: float | None = None  # set while no client works, and until one has an accepted reply
        self.staleness = list[int]()
        """How many steps old the gradients are that `collect` has returned, in their order."""

    def state(self) -> Tree:
        """Return the state between two steps, for a checkpoint."""
        known = torch.zeros(self._server.size, dtype=torch.bool)
        excluded = torch.zeros(self._server.size).bool()
        known[list(self._audits.known)] = excluded[list(self._excluded)] = True
        counts = torch.tensor([self._version, self._first])
        shares = self._shares.state()
        return {"counts": counts, "known": known, "excluded": excluded, "shares": shares, **self._participants.state()}

    def load(self, state: Tree) -> None:
        """Continue from a state that `state` returned, with the replies that were accepted since."""
        self._version, self._first = (int(count) for count in leaf(state, "counts").tolist())
        self._audits.known = set(leaf(state, "known").nonzero().flatten().tolist())
        self._excluded = set(leaf(state, "excluded").nonzero().flatten().tolist())
        self._shares.load(branch(state, "shares"))
        if "participants" in state:  # not in a simulation, nor in earlier versions
            self._participants.load(leaf(state, "participants"))
        while self._server.asked(self._version):  # sent after the last commit
            self._version += 1
        self._replies = [(reply, None) for reply in self._server.accepted()]

    async def collect(self, step: int) -> list[Reply]:
        """Keep clients computing until the replies hold enough samples for a step; return them in client order.

        Raises:
            NoClientsLeft: if no client is present, or all fail, for `patience` seconds.
        """
        self._broadcast = None
        self._gives_up = None  # the model has changed
        self._failures.begin_round()
        self._failed.clear()
        self._paused.clear()
        self._shares.begin(self._available_clients())
        audits_at = self._batch * self._audits.moment(step)
        audited = False
        while True:
            held = sum(reply.numbers[SAMPLES] for reply, _ in self._replies)
            if not audited and held >= audits_at:
                audited = True
                if self._exclude_forgers(step):
                    continue
            if held >= self._batch:
                if len(self._replies) >= self.least_replies:
                    break
                held = self._batch * len(self._replies) / self.least_replies  # ask for the missing replies' share
            self._send_requests(step, held)
            await self._take_reply(step)
        found = self._replies
        self._replies = []
        self._former.clear()
        found.sort(key=lambda each: (each[0].client, each[0].round))
        # A reply whose request was lost in a crash of the server belongs to the step before it.
        self.staleness = [1 if request is None else step - int(request.numbers[_STEP]) for _, request in found]
        return [reply for reply, _ in found]

    def _available_clients(self) -> list[int]:
        """Reset newcomers' records, and return the connected clients that are neither excluded nor paused."""
        now = self._server.now()
        present = self._server.present()
        for client in self._participants.newcomers(present):
            self._forget(client)
        paused = {client for client, until in self._paused.items() if until > now}
        return [client for client in present if client not in self._excluded and client not in paused]

    def _forget(self, client: int) -> None:
        """Reset the records of a client number that now belongs to a new volunteer; its earlier replies still count."""
        self._excluded.discard(client)
        self._audits.known.discard(client)
        self._shares.forget(client)
        self._failed.pop(client, None)
        self._paused.pop(client, None)
        self._former |= {(reply.client, reply.round) for reply, _ in self._replies if reply.client == client}

    def _pause(self, failure: ClientFailure) -> None:
        """Record a client's failure; from the second one on, pause the client with exponential back-off."""
        self._failures.record(failure)
        client = failure.client
        failed = self._failed.get(client, 0) + 1
        self._failed[client] = failed
        if failed > 1:
            self._paused[client] = self._server.now() + min(_POLL * 2 ** (failed - 2), _LONGEST_PAUSE)

    def metrics(self, replies: Sequence[Reply]) -> dict[str, float]:
        """Return the metrics of a step: its samples, clients, staleness and audits, and how long clients waited."""
        audited = self._audits.done
        waited = self._shares.waited
        worked = self._shares.worked
        self._audits.done = 0
        self._shares.waited = 0.0
        self._shares.worked = 0.0
        return {
            "samples": sum(reply.numbers[SAMPLES] for reply in replies),
            "clients": float(len({reply.client for reply in replies})),
            "staleness": sum(self.staleness) / max(1, len(self.staleness)),
            "audited": float(audited),
            "waiting": waited / (waited + worked) if waited else 0.0,
        }

    def _send_requests(self, step: int, held: float) -> None:
        """Ask idle clients to compute the samples that a step still lacks, given that `held` have arrived."""
        now = self._server.now()
        for client, samples in self._shares.divide(self._available_clients(), held, now).items():
            if self._broadcast is None or client in self._received:
                self._publish(step)
            assert self._broadcast is not None
            numbers = {_STEP: float(step), FIRST: float(self._first), SAMPLES: float(samples)}
            self._server.ask([client], replace(self._broadcast, numbers=numbers))
            self._shares.record_request(client, samples, now)
            self._received.add(client)
            self._first += samples

    def _publish(self, step: int) -> None:
        """Create a new model version to broadcast, even if the parameters have not changed."""
        self._version = max(self._version, step)
        last = self._broadcast
        tensors = last.tensors if last is not None and self.reuses else self._model.broadcast(self._version)
        self._broadcast = Request(self._version, tensors)
        self._received = set()
        self._version += 1

    async def _take_reply(self, step: int) -> None:
        """Wait for the next reply and handle it, or wait for a client to arrive.

        Raises:
            NoClientsLeft: if there is neither for `patience` seconds, or all clients fail.
        """
        server = self._server
        until = self._shares.next_due(server.now())
        if self._shares.working + len(self._excluded) < server.size:
            until = min(until, server.now() + _POLL)
        reply = await server.reply(until)
        if isinstance(reply, ClientFailure):
            self._shares.record_reply(reply.client, server.now(), failed=True)
            self._pause(reply)
        elif reply is not None:
            self._accept_or_reject(reply, step)
        elif server.now() < until - _TICK:
            self._shares.forget_requests()  # a restart of the server may have lost them
            while not self._available_clients():
                now = server.now()
                self._gives_up = now + self.patience if self._gives_up is None else self._gives_up
                if now >= self._gives_up:
                    raise self._no_clients_left(step)
                await server.arrivals(min([self._gives_up, *(each for each in self._paused.values() if each > now)]))

    def _accept_or_reject(self, reply: Reply, step: int) -> None:
        """Accept a reply unless it is stale, invalid, forged, from an excluded client, or its request was lost."""
        server = self._server
        request = self._server.request(reply)
        samples = None if request is None else int(request.numbers[SAMPLES])
        self._shares.record_reply(reply.client, server.now())
        if request is None:
            server.refuse(reply, "its request was lost when the server was restarted")
            return
        received = int(request.numbers[_STEP])
        if reply.client in self._excluded:
            server.refuse(reply, _FORGER)
        elif step - received > self._max_staleness:
            server.refuse(reply, f"it is based on the model of step {received}, but the model is now at step {step}")
        elif (error := self._model.validate(reply)) is not None:
            self._reject(reply, error, malicious=True)
        elif reply.numbers[SAMPLES] != samples:
            why = f"it reports {reply.numbers[SAMPLES]:g} samples, but {samples} were requested"
            self._reject(reply, why, malicious=True)
        elif reply.client in self._audits.known or self._is_genuine(reply, request):
            server.accept(reply)
            self._replies.append((reply, request))
            self._failed.pop(reply.client, None)
            self._failures.forget(reply.client)
            self._gives_up = None

    def _reject(self, reply: Reply, why: str, malicious: bool = False) -> None:
        """Reject a reply that fails a check, and pause its client if that happens again."""
        self._server.refuse(reply, why, malicious)
        self._pause(ClientFailure(reply.client, reply.round, why, malicious))

    def _is_genuine(self, reply: Reply, request: Request) -> bool:
        """Recompute a client's first reply, and return whether it matches; exclude the client if it was forged."""
        try:
            forgery = self._audits.find_forgery(reply, request)
        except QuorateError as error:
            self._reject(reply, f"it can't be recomputed: {error.problem}")
            return False
        if forgery is not None:
            self._exclude(reply, forgery)
        return forgery is None

    def _exclude_forgers(self, step: int) -> bool:
        """Audit a step's replies, exclude forgers and drop all their replies; return whether any were dropped."""
        requests = {
            place: request
            for place, (reply, request) in enumerate(self._replies)
            if request is not None and (reply.client, reply.round) not in self._former
        }
        forged = self._audits.find_forgeries(step, [reply for reply, _ in self._replies], requests)
        for place, forgery in forged.items():
            self._exclude(self._replies[place][0], forgery)
        count = len(self._replies)
        kept = list[tuple[Reply, Request | None]]()
        for place, (reply, request) in enumerate(self._replies):
            if reply.client not in self._excluded or (reply.client, reply.round) in self._former:
                kept.append((reply, request))
            elif place not in forged:
                self._server.refuse(reply, _FORGER, malicious=True)
        self._replies = kept
        return len(self._replies) < count

    def _exclude(self, reply: Reply, forgery: str) -> None:
        """Reject a forged reply, and exclude its client along with all other clients of the same volunteer."""
        self._excluded |= clients_of_same_participant(self._server, reply.client)
        self._server.refuse(reply, forgery, malicious=True, final=True)
        self._failures.record(ClientFailure(reply.client, reply.round, "it failed an audit", malicious=True))

    def _no_clients_left(self, step: int) -> NoClientsLeft:
        """Build the error for a run that has had no working client for `patience` seconds."""
        return self._failures.build_error(
            f"step {step + 1}",
            f"for {self.patience:g} seconds, no client was present, or all failed",
            "start clients, or raise `patience`",
        )
