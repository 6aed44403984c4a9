"""Audits of clients: the server recomputes some replies from the same request and the client's own samples.

A reply is complete before its client can know whether it will be audited, and thus a commitment. A client that forges
every reply is detected after 1 / p of them on average, p being the share of the replies that are audited. With secure
aggregation, auditors recompute the replies in place of the server: see `upload_audits.py`.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from quorate.core.errors import RecipeError, RunError
from quorate.core.layout import Layout
from quorate.core.prng import Rand
from quorate.core.registry import component_name
from quorate.core.settings import AuditorSettings
from quorate.core.trees import flatten
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.federated import InMemoryReply, Reply, Request, Server
from quorate.federated.algorithms import Algorithm
from quorate.federated.client import Client, ClientTask, dry_run, uplink_context
from quorate.federated.local import Local, LocalSettings
from quorate.federated.private_updates import find_privacy
from quorate.federated.round_settings import RoundSettings
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.federated.auditing.upload_audits import UploadAudits
    from quorate.federated.secure_rounds import SecureRounds

_AUDITABLE = tuple(f"quorate.privacy.secure_aggregation.{name}" for name in ("key_holders", "pairwise"))
_EXACT = ("samples", "steps")  # reply values that rounding errors can't affect
_PLACES = (("model.0.weight", torch.Size([2, 2]), 0), ("model.1.weight", torch.Size([2, 2]), 4))
_SMALL = Layout(_PLACES, 8, torch.float32)  # a model to try algorithms on, before that of the recipe is loaded


@dataclass(frozen=True)
class Auditor:
    """Recomputes client replies to detect forgeries.

    Args:
        clients: the recipe's client function, without any attack.
        shards: (n,) indices of each client's samples in the training data.
        tolerance: 0: a reply must equal the recomputed one bit by bit; else the largest relative error of an update, to
            which the rounding error of the parameters in every step is added.
    """

    clients: Client
    shards: Sequence[Tensor]
    tolerance: float = 0.0

    def find_forgery(self, reply: Reply, request: Request) -> str | None:
        """Recompute the reply to `request`, and describe how the given reply differs from it; None if they match.

        Raises:
            QuorateError: if it can't be recomputed.
        """
        _, recomputed = self.clients(ClientTask(reply.client, {}, request, self.shards[reply.client]))
        for name in recomputed.messages:
            error = self._relative_error(name, reply, recomputed, request)
            if error > 0:
                return f"audited, its `{name}` has a relative error of {error:.2g} against the recomputed one"
        for name, value in recomputed.numbers.items():
            reported, tolerance = reply.numbers.get(name, math.nan), 0.0 if name in _EXACT else self.tolerance
            if not math.isclose(reported, value, rel_tol=tolerance, abs_tol=tolerance):
                return f"audited, it reports {name} = {reported:g}, but the recomputed value is {value:g}"
        return None

    def _relative_error(self, name: str, reply: Reply, recomputed: InMemoryReply, request: Request) -> float:
        """Return the relative L2 error of an update against the recomputed update; 0 if it is within the tolerance."""
        messages = reply.message(name), recomputed.message(name)
        if len(messages[0]) == len(messages[1]) and all(map(torch.equal, *messages)):
            return 0.0
        clients, training = self.clients, self.clients.training
        like = clients.algorithm.says(training.initial(), training.layout)[name]
        at = uplink_context(training, clients.size, name, reply.client, reply.round)
        update, right = (clients.uplink.decode(message, like, at).double() for message in messages)
        distance, length = float((update - right).norm()), float(right.norm())
        if self.tolerance:
            broadcast = clients.decode_broadcast(request).values()
            size = math.sqrt(sum(float(each.double().square().sum()) for each in broadcast))
            rounding = torch.finfo(like.dtype).eps * size * max(1.0, recomputed.numbers["steps"])
            if distance <= self.tolerance * length + rounding:
                return 0.0
        return max(distance / length if length else math.inf, math.ulp(0.0))


@dataclass
class Audits:
    """Randomly selects replies, and audits them.

    Args:
        share: fraction of the replies that are audited, in [0, 1].
        done: number of audits since this counter was last reset.
    """

    server: Server
    auditor: Auditor
    share: float
    done: int = 0

    def find_forgery(self, reply: Reply) -> str | None:
        """Audit a reply with the probability `share`; see `Auditor.find_forgery`."""
        stream = self.server.secret().fold("audit", reply.round, reply.client)
        if float(torch.rand((), generator=stream.generator(), dtype=torch.float64)) >= self.share:
            return None
        request = self.server.request(reply)
        if request is None:
            return None
        self.done += 1
        return self.auditor.find_forgery(reply, request)


def make_audits(server: Server, clients: Client, share: float, tolerance: float) -> Audits | None:
    """Create the server-side audits of a run; None if `share` is 0.

    Args:
        clients: the recipe's client function.
        share: fraction of the replies that are audited.

    Raises:
        QuorateError: if this server can't recompute replies.
    """
    if not share:
        return None
    training = clients.training
    require_data(training, server.size)
    require_stateless(clients.algorithm, clients.uplink, training.layout, training.initial(), clients.settings)
    honest = replace(clients.uplink, adversary=None, on_update=None, on_scores=None)
    return Audits(
        server, Auditor(replace(clients, uplink=honest), training.original_shards, tolerance), min(1.0, share)
    )


def make_upload_audits(server: Server, clients: Client, share: float, secure: SecureRounds) -> UploadAudits | None:
    """Return the audits of a run with secure aggregation; None if there are none.

    Args:
        clients: The client function of the recipe.
        share: The probability with which an upload is audited.
        secure: The server's side of secure aggregation, whose phases the audits observe.

    Raises:
        QuorateError: if the engine has no auditors, or they can't recompute uploads.
    """
    if not share:
        return None
    from quorate.federated.auditing.upload_audits import UploadAudits  # needs `cryptography`

    training, auditors = clients.training, getattr(server, "auditors", None)
    if auditors is None:
        raise RunError(
            "`audits` of masked updates need auditors, which this engine does not have",
            "`quorate run`, or `quorate federation serve` with `auditors` in [privacy]",
        )
    require_stateless(clients.algorithm, clients.uplink, training.layout, training.initial(), clients.settings)
    if training.layout.buffers and training.task.buffers.name == "local" and training.task.early_stopping.metric:
        raise RecipeError(
            "`audits` can't recompute the clients' [early_stopping] metric if clients keep their own running"
            " statistics",
            "leave out [early_stopping], or [buffers]",
        )
    audits = UploadAudits(server, auditors, share)
    secure.on_phase = audits.observe
    return audits


def check_audits(settings: RoundSettings, exchange: Exchange | None, size: int) -> None:
    """Reject settings under which audits can't recompute replies.

    Args:
        exchange: the exchange for the clients' updates, if known.
        size: the number of clients.

    Raises:
        RecipeError: if audits are impossible; the hint names the closest setting that works.
    """
    privacy = find_privacy(exchange)
    if privacy is not None and privacy.settings.auditors:
        if not settings.audits or privacy.protocol is None:
            raise RecipeError(
                "`auditors` in [privacy] recompute masked updates, and the recipe has no "
                + ("secure aggregation" if settings.audits else "`audits`"),
                "`audits = 1` in [program] and `secure_aggregation = true` in [privacy], or leave out `auditors`",
            )
        assign_auditors(privacy.settings.auditors, size)
    if not settings.audits or exchange is None:
        return
    if privacy is not None and privacy.protocol is not None and type(privacy.protocol).__module__ not in _AUDITABLE:
        raise RecipeError(
            f"`audits` repeat how a client has protected its update, which is not possible with"
            f" `{component_name(privacy.protocol)}`",
            'secure_aggregation = "key_holders" or "pairwise" in [privacy], or audits = 0',
        )
    require_sent_forgeries(exchange)
    try:
        settings.algorithm.check(settings.local, _SMALL)
    except RecipeError:  # it concerns the recipe's own model, and is raised when that is loaded
        return
    require_stateless(settings.algorithm, exchange, _SMALL, torch.zeros(_SMALL.numel), settings.local)


def assign_auditors(auditors: Sequence[AuditorSettings], size: int) -> list[AuditorSettings]:
    """Return the auditor of each of `size` clients.

    Raises:
        RecipeError: if a client has none or several, or two auditors have the same name.
    """
    for name, count in Counter(each.name.casefold() for each in auditors).items():
        if count > 1:
            raise RecipeError(
                f"`auditors` in [privacy] has `{name}` {count} times", "list all its `clients` in one entry"
            )
    found: dict[int, AuditorSettings] = {}
    for auditor in auditors:
        for client in range(size) if auditor.clients is None else auditor.clients:
            if client >= size:
                raise RecipeError(
                    f"auditor `{auditor.name}` has client {client}, but the clients are 0 to {size - 1}",
                    "correct its `clients` in [privacy]",
                )
            if found.setdefault(client, auditor) is not auditor:
                raise RecipeError(
                    f"client {client} has two auditors, `{found[client].name}` and `{auditor.name}`",
                    "list it in the `clients` of one of them, in [privacy]",
                )
    for client in range(size):
        if client not in found:
            raise RecipeError(
                f"client {client} has no auditor, so that its forgeries would pass",
                "add it to the `clients` of one of the `auditors` in [privacy]",
            )
    return [found[client] for client in range(size)]


def require_sent_forgeries(exchange: Exchange) -> None:
    """Reject an attack that injects its forged updates at aggregation time, where no audit can see them.

    Raises:
        RecipeError: if so; the hint names the settings that make clients send the forged updates.
    """
    if exchange.injects_at_aggregation and exchange.adversary is not None and exchange.adversary.forges:
        uncoded = "" if isinstance(exchange.codec, Identity) else ", and leave out [[codec]]"
        raise RecipeError(
            "`audits` check what clients send, but the updates of this [attack] are forged later, at the aggregation",
            f'[adversary]\nknowledge = "own"{uncoded}',
        )


def planned_audits(audits: float, replies: int) -> tuple[tuple[str, str], ...]:
    """Return the `quorate check` lines that describe auditing `audits` of a round's `replies` replies."""
    if not audits:
        return ()
    share = min(1.0, audits / replies)
    return (
        ("audits", f"{share:.0%} of the replies are recomputed: a forgery is detected after {1 / share:g} of them"),
    )


def require_data(training: Training, size: int) -> None:
    """Reject audits if the server does not have the clients' samples.

    Raises:
        RunError: if the training data is not divided among `size` clients.
    """
    if training.size != size:
        raise RunError(
            "`audits` recompute replies from the clients' own samples, which this server does not have",
            "add `secure_aggregation` and `auditors` to [privacy] for `quorate federation"
            " serve`; simulations, and `quorate run --workers N`, have all data in one place",
        )


def require_stateless(
    algorithm: Algorithm, uplink: Exchange, layout: Layout, parameters: Tensor, settings: LocalSettings
) -> None:
    """Reject algorithms and codecs that keep client-side state, since a single round could not be recomputed.

    Args:
        parameters: (d,) the model's parameters.

    Raises:
        RecipeError: naming the algorithm or codec that has the state.
    """
    broadcast = algorithm.broadcast(parameters, algorithm.init(parameters), layout)
    local = Local(0, 0, 2, torch.arange(2), settings, layout, parameters, Rand(0))
    outcome = dry_run(algorithm.client({}, broadcast, local)).outcome
    if outcome is not None and flatten(outcome.memory):
        raise RecipeError(
            f"`audits` can't recompute replies of clients of {type(algorithm).__name__}, which keep a state of their"
            " own from round to round",
            'name = "fed_avg" in [algorithm], or "fed_prox", if clients are very different',
        )
    if flatten(uplink.codec.init(parameters)):
        raise RecipeError(
            f"`audits` can't recompute updates encoded by {uplink.codec}, which keeps a residual from round to round",
            'a [[codec]] without a state, e.g. name = "qsgd"',
        )
