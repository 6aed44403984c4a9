"""The auditor's part of audits under secure aggregation: it recomputes a masked upload from a copy of the data.

It reads the data only for an upload that the client has signed together with its request. So a server that invents
requests or uploads always hears "no", and learns nothing about the data.

Each upload carries the secret of its masks, encrypted to the auditor. The client signs secret, request and upload
together, so it can't react to being sampled. The auditor checks the signature, reproduces the masks and encrypted seeds
or shares bitwise, and compares the unmasked update with its own, within `tolerance`. An upload that it can't open
counts as forged.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.keys import Unsealer
from quorate.federated import Reply, Request
from quorate.federated.client import Client, ClientTask
from quorate.federated.openings import digest_request, get_simulated_key, is_signed_upload, unseal_opening
from quorate.federated.protected_updates import NAME, TERMS, UNIT, WEIGHT, ProtectedUpdates
from quorate.privacy.fixed_point import MultiplePrecision
from quorate.privacy.secure_aggregation import Participant, Refused, Words
from quorate.privacy.secure_aggregation.common.openings import repeat_participant

_EXACT = ("samples", "steps", WEIGHT)  # numbers of a reply that no rounding changes
_OF_MACHINE = (OSError, MemoryError, torch.OutOfMemoryError)  # causes of errors that say nothing about a client


@dataclass(frozen=True)
class UploadAuditor:
    """Recomputes the masked uploads of one client.

    Args:
        clients: The client function of the recipe, with `openings`, on a copy of the client's data.
        shard: The positions (n,) of the client's samples in the training data.
        identity: The client's public key, which the auditor has received from the client and not from the server.
        key: The auditor's private key.
    """

    clients: Client
    shard: Tensor
    identity: bytes
    key: Unsealer

    def find_forgery(self, reply: Reply, request: Request, transcript: bytes = b"") -> str | None:
        """Return how an upload differs from the recomputed one; None if it does not. The text is not for the server.

        Args:
            reply: The upload, whose shapes are checked.
            transcript: The server's digest of the keys and shares that the client has exchanged with its neighbours.

        Raises:
            QuorateError: if this machine lacks memory, or can't read the data.
        """
        if reply.round != request.round or not is_signed_upload(reply, digest_request(request), self.identity):
            return "the client has not signed this upload as its reply to this request"
        numbers = request.numbers
        if not (all(map(math.isfinite, numbers.values())) and numbers.get(TERMS, 0) >= 1 and UNIT in numbers):
            return "no correct client replies to this request"
        try:
            return self._recompute(reply, request, transcript)
        except QuorateError as error:
            if isinstance(error.__cause__, _OF_MACHINE):
                raise
            return f"no correct client can have sent it: {error.problem}"

    def _recompute(self, reply: Reply, request: Request, transcript: bytes) -> str | None:
        """Unseal the opening, recompute the upload, and return how the given upload differs; None if it matches."""
        clients, protected, openings = self.clients, self.clients.protected, self.clients.openings
        assert protected is not None
        assert openings is not None
        opening = unseal_opening(reply, self.identity, self.key)
        if opening.task != openings.task:
            return "the client has trained with other settings of the task than the server has announced here"
        *masked, tail = reply.message(NAME)
        make_view = repeat_participant(
            protected.protocol,
            opening.masks,
            tail,
            transcript,
            number=reply.client,
            clients=clients.size,
            round=request.round,
            identity=self.identity,
        )
        masks = _repeat_masks(protected, request, make_view)
        if not torch.equal(masks[-1], tail):
            return "what it has sent for the removal of its masks does not follow from its opening"
        honest = replace(
            clients,
            uplink=replace(clients.uplink, adversary=None, on_update=None, on_scores=None),
            participants=lambda client, round: make_view(),
            openings=None,
            withholds_loss=opening.withholds_loss,
            withholds_measures=opening.withholds_measures,
        )
        _, recomputed = honest(ClientTask(reply.client, {}, request, self.shard))
        if problem := _compare_numbers(reply.numbers, recomputed.numbers, openings.tolerance):
            return problem
        sent, right = (
            tuple(part - mask for part, mask in zip(upload, masks[:-1], strict=True))
            for upload in (masked, recomputed.message(NAME)[:-1])
        )
        if all(map(torch.equal, sent, right)):
            return None
        if not openings.tolerance:
            error = _l2_norm(sent[0].double() - right[0].double()) / max(1.0, _l2_norm(right[0]))
            return f"it is not the recomputed upload bit by bit; its update has a relative error of {error:.2g}"
        broadcast = clients.decode_broadcast(request).values()
        size = math.hypot(*map(_l2_norm, broadcast))
        rounding = torch.finfo(clients.training.initial().dtype).eps * size * max(1.0, recomputed.numbers["steps"])
        terms, weight = int(request.numbers[TERMS]), recomputed.numbers[WEIGHT]
        return _compare_words(sent, right, protected, terms, weight, openings.tolerance, rounding)


class SimulatedAuditors:
    """The auditor of all clients of a simulation; see `quorate.federated.auditing.upload_audits.Auditors`.

    Args:
        clients: The function that the simulated clients run.
    """

    def __init__(self, clients: Client) -> None:
        self._clients = clients

    def get_identity(self, client: int) -> bytes:
        """Return a client's public key."""
        return self._clients.simulated_secrets.participant(client, 0).signer.public

    def confirm(self, reply: Reply, request: Request, transcript: bytes) -> bool:
        """Return whether an upload is the recomputed one."""
        clients = self._clients
        shard, identity = clients.training.original_shards[reply.client], self.get_identity(reply.client)
        auditor = UploadAuditor(clients, shard, identity, get_simulated_key(clients))
        return auditor.find_forgery(reply, request, transcript) is None


def _repeat_masks(
    protected: ProtectedUpdates, request: Request, make_view: Callable[[], Participant]
) -> Sequence[Tensor]:
    """Reproduce a client's masks by protecting an all-zero update; the last tensor is the data that removes them."""
    zeros = tuple(torch.zeros_like(each) for each in protected.words)
    announcement = {name: request.tensors[name] for name in protected.announcement}
    try:
        return protected.protocol.protect(zeros, announcement, make_view())
    except ValueError as error:
        raise Refused("the request holds an invalid public key") from error


def _compare_numbers(sent: Mapping[str, float], right: Mapping[str, float], tolerance: float) -> str | None:
    """Return how the numbers that the server reads differ from the recomputed ones; None if they don't."""
    for name in sorted({*sent, *right}):
        reported, value = sent.get(name, math.nan), right.get(name, math.nan)
        allowed = 0.0 if name in _EXACT else tolerance
        if not math.isclose(reported, value, rel_tol=allowed, abs_tol=allowed):
            return f"it reports {name} = {reported:g}, but the recomputed value is {value:g}"
    return None


def _compare_words(
    sent: Words, right: Words, protected: ProtectedUpdates, terms: int, weight: float, tolerance: float, rounding: float
) -> str | None:
    """Return which part of the unmasked words is beyond the tolerance; None if none is.

    Args:
        terms: The number of terms for which the words are encoded.
        weight: The factor with which the client has encoded them.
        rounding: The distance that the rounding of the parameters in the local steps may cause.
    """
    entries, losses = protected.encodings(terms)
    # Two numbers that are arbitrarily close may be rounded to neighbouring integers.
    excess = ((sent[0].double() - right[0].double()).abs() - 1).clamp(min=0)
    distance, length = _l2_norm(entries.decode(excess)), _l2_norm(entries.decode(right[0]))
    if distance > tolerance * length + rounding * weight:
        return f"its update has a relative error of {distance / length if length else math.inf:.2g}"
    (sent_numbers, sent_digits), (numbers, digits) = (protected.split_others(each[1]) for each in (sent, right))
    excess = ((sent_numbers.double() - numbers.double()).abs() - 1).clamp(min=0)
    if (losses.decode(excess) > tolerance * losses.decode(numbers).abs().clamp(min=weight)).any():
        return "its loss, or its measure of the model, is not the recomputed one"
    precision = MultiplePrecision(terms)
    buffers = precision.decode(digits)
    distance = _l2_norm(precision.decode(sent_digits) - buffers)
    can_overflow = bool((sent_digits.double().abs() > losses.levels).any())  # digits that cancel, but not in a sum
    if can_overflow or distance > tolerance * _l2_norm(buffers) + rounding * weight:
        return "its running statistics are not the recomputed ones"
    return None


def _l2_norm(tensor: Tensor) -> float:
    return float(tensor.double().norm())
