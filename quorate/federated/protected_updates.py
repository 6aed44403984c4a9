"""Protected updates: a client's encoded updates as integers, of which the server can read a weighted sum only.

Each client multiplies its update by its weight, relative to a unit that the server announces (`weight_unit.py`). Its
training loss is part of the sum, too. So are the changes of running statistics, which have the scale of the data: they
are encoded with as many digits as it takes, as are the sums of a pooled measure, which have no weight.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.messages import Message
from quorate.core.prng import StepContext
from quorate.core.settings import PrivacySettings
from quorate.exchange.exchange import Exchange
from quorate.federated import InMemoryReply, Request, member_cards
from quorate.federated.algorithms import Algorithm, Averaging
from quorate.federated.client_measures import MEASURE
from quorate.federated.pooled_measures import SUMS, PooledMeasure, find_pooled_measure
from quorate.federated.private_updates import add_part_of_noise, encode_clipped, equal_weights, find_privacy
from quorate.privacy.differential.discrete_noise import noise_terms
from quorate.privacy.fixed_point import DTYPES, FixedPoint, MultiplePrecision
from quorate.privacy.secure_aggregation import KINDS, MEMBERS, Participant, Refused, SecureAggregation, Words
from quorate.privacy.secure_aggregation.encrypted_proofs import EncryptedProofs
from quorate.training.training import Training

NAME, WEIGHT = "protected", "weight"
"""Names of the protected updates in a reply, and of its weight in the sum, in [0, 1]."""
OPENING = "opening"
"""Name of what a reply holds for the client's auditor; see `quorate.federated.openings`."""
TERMS, UNIT, ATTEMPT = "terms", "weight_unit", "attempt"
"""Keys in a training request's `numbers`.

They are: the maximum number of updates in the sum times their largest weight; the weight that counts as 1; and the
number of restarts of the round, if any.
"""
LOSS_TOO_LARGE, MEASURE_TOO_LARGE = "loss_out_of_range", "measure_out_of_range"
"""Numbers of a reply, 1, if the client's training loss, or its measure of the model, does not fit into the sum."""
_LOSS_LIMIT = 1e4


class Revealed(NamedTuple):
    """What the server learns of a round's updates.

    Args:
        updates: weighted means by name.
        loss: weighted mean of the clients' training losses.
        measure: weighted mean of the clients' early-stopping metrics, or the pooled metric; nan if there is none.
        counts: the weight of each reply, not normalised; 0 if its update could not be used.
        undiscounted: sum of the weights without staleness.
        invalid: the reason why a client's update could not be used, by client.
    """

    updates: Mapping[str, Tensor]
    loss: float
    measure: float
    counts: Sequence[float]
    undiscounted: float
    invalid: Mapping[int, str]


@dataclass(frozen=True)
class ProtectedUpdates:
    """Encodes the updates of an algorithm for secure aggregation, and decodes their sum.

    Args:
        settings: the recipe's [privacy] settings.
        protocol: the secure-aggregation protocol.
        uplink: codecs whose messages can be summed.
        algorithm: determines the updates and their weights.
        training: the task's model, and the run's random stream.
        clients: number of all clients.
    """

    settings: PrivacySettings
    protocol: SecureAggregation
    uplink: Exchange
    algorithm: Algorithm
    training: Training
    clients: int

    @cached_property
    def templates(self) -> Mapping[str, Tensor]:
        """Tensors with the shapes of the updates, by name."""
        return dict(sorted(self.algorithm.says(self.training.initial(), self.training.layout).items()))

    @cached_property
    def _encoded(self) -> Mapping[str, Message]:
        """The shapes of the encoded updates, by name."""
        return {name: self.uplink.emits(like) for name, like in self.templates.items()}

    @cached_property
    def _buffers(self) -> Mapping[str, int]:
        """The number of trailing elements of each encoded update that have the scale of running statistics, by name.

        A clipped update is in a known range as a whole, and buffers that don't leave a client are 0. A codec that sends
        only some elements keeps their order, so the running statistics among them are still at the end.
        """
        keeps = self.training.task.buffers.name in ("local", "frozen")
        if keeps or self.settings.clip_norm is not None or not isinstance(self.algorithm, Averaging):
            return dict.fromkeys(self.templates, 0)
        layout = self.training.layout
        return {
            name: min(self.algorithm.buffers(like, layout), self._encoded[name][-1].numel())
            for name, like in self.templates.items()
        }

    @property
    def has_proofs(self) -> bool:
        """Whether the protocol is that of encrypted proofs; see `quorate.federated.protection`."""
        return isinstance(self.protocol, EncryptedProofs)

    def numbers(self, terms: int, unit: float) -> dict[str, float]:
        """Return the numbers of a training request; see `TERMS`."""
        return {TERMS: float(terms), UNIT: unit}

    @property
    def _numbers(self) -> int:
        """The number of scalars summed per client.

        They are its loss and, with an unpooled early-stopping metric, the metric's value and a 1.
        """
        return 1 if self.training.task.early_stopping.metric is None or self._pooled is not None else 3

    @cached_property
    def _pooled(self) -> PooledMeasure | None:
        """The task's early-stopping metric that is computed from sums over all clients, or None."""
        return find_pooled_measure(self.training.task)

    @property
    def _sums(self) -> int:
        """The number of pooled-metric sums that follow the running statistics."""
        return 0 if self._pooled is None else len(self._pooled.zeros())

    @cached_property
    def words(self) -> Words:
        """Integer templates of the protected data.

        One is for the update elements, and one for the scalars and running statistics.
        """
        buffers = sum(self._buffers.values())
        count = sum(part.numel() for message in self._encoded.values() for part in message) - buffers
        others = self._numbers + MultiplePrecision.words * (buffers + self._sums)
        return torch.empty(count, dtype=DTYPES[self.settings.bits]), torch.empty(others, dtype=torch.int32)

    def split_others(self, others: Tensor) -> tuple[Tensor, Tensor]:
        """Return the numbers in the second tensor of `words`, and the digits (words, k) of the running statistics."""
        return others[: self._numbers], others[self._numbers :].view(MultiplePrecision.words, -1)

    @cached_property
    def announcement(self) -> Mapping[str, Message]:
        """The shapes of the protocol's data in a training request."""
        return self.protocol.announcement_like(self.clients)

    def request_like(self, kind: str) -> Mapping[str, Message]:
        """Return the shapes of a request of the protocol."""
        if kind == MEMBERS:
            return member_cards.describe_request(self.clients)
        return self.protocol.request_like(kind, self.words, self.clients)

    def reply_like(self, kind: str) -> Mapping[str, Message]:
        """Return the shapes of a reply, to a training request or one of the protocol."""
        if kind == "train":
            return {NAME: self.protocol.protected_like(self.words, self.clients)}
        if kind == MEMBERS:
            return member_cards.describe_reply()
        return self.protocol.reply_like(kind, self.words, self.clients) if kind in KINDS else {}

    def encodings(self, terms: int) -> tuple[FixedPoint, FixedPoint]:
        """Return the fixed-point encodings of update elements and of losses, for a sum of `terms` terms."""
        settings = self.settings
        limit = settings.value_range if settings.clip_norm is None else settings.clip_norm
        room = terms
        if settings.noise == "distributed":
            room += noise_terms(settings.noise_multiplier, terms, settings.min_clients)
        return FixedPoint(settings.bits, limit, room), FixedPoint(32, _LOSS_LIMIT, terms)

    def unit(self, samples: float) -> float:
        """Return the weight of a client with `samples` samples."""
        numbers = dict.fromkeys(self.algorithm.tells(), 1.0) | {"samples": samples, "steps": 1.0, "loss": 0.0}
        return self.weight(numbers)

    def weight(self, numbers: Mapping[str, float]) -> float:
        """Return the weight of a reply with these numbers."""
        return equal_weights(self.uplink, self.algorithm.weights([numbers]))[0]

    def protect(
        self, messages: Mapping[str, Message], numbers: Mapping[str, float], request: Request, own: Participant
    ) -> tuple[dict[str, Message], dict[str, float]]:
        """Return a client's upload: its protected updates, and its reply's numbers with the loss hidden.

        Args:
            messages: the client's encoded updates, by name.
            numbers: the scalars of the client's reply, including its loss.

        Raises:
            QuorateError: if an entry or the weight is out of range, or the request would not protect the updates.
        """
        entries, losses = self.encodings(int(request.numbers[TERMS]))
        weight = self._relative_weight(numbers, request)
        generator = None
        if entries.bits < 32:
            generator = self.training.rand.fold("rounding", request.round, own.number).generator()
        flat, buffers = self._split_off_buffers(messages)
        summed = [numbers["loss"], numbers.get(MEASURE, 0.0), float(MEASURE in numbers)][: self._numbers]
        own_numbers = torch.tensor(summed).clamp(-_LOSS_LIMIT, _LOSS_LIMIT)
        precise, sums = MultiplePrecision(losses.terms), messages.get(SUMS, ())
        digits = torch.cat([precise.encode(buffers, weight), *map(precise.encode, sums)], dim=1).view(-1)
        encoded = encode_clipped(entries, flat, weight, generator, self.uplink)
        words = encoded, torch.cat([losses.encode(own_numbers, weight), digits])
        if self.settings.noise == "distributed":
            add_part_of_noise(words[0], entries.levels / entries.limit, self.uplink, own.number, request.round)
        protected = self.protocol.protect(words, {name: request.tensors[name] for name in self.announcement}, own)
        told = {name: value for name, value in numbers.items() if name != MEASURE}
        flags = zip((LOSS_TOO_LARGE, MEASURE_TOO_LARGE), summed, strict=False)
        told |= {name: 1.0 for name, value in flags if abs(value) > _LOSS_LIMIT}
        return {NAME: protected}, {**told, "loss": 0.0, WEIGHT: weight}

    def _relative_weight(self, numbers: Mapping[str, float], request: Request) -> float:
        """Return a client's weight in the sum, in [0, 1].

        Raises:
            Refused: if it exceeds the request's unit.
        """
        weight, unit = self.weight(numbers), request.numbers[UNIT]
        if not (unit > 0 and weight <= unit):
            raise Refused(
                f"this client has the weight {weight:g}, but the secure sum of round {request.round + 1} has room for"
                f" {unit:g}: it takes part in a later round"
            )._declare_public(
                f"this client's weight exceeds the room in the secure sum of round {request.round + 1}: it takes"
                " part in a later round"
            )
        return weight / unit

    def _split_off_buffers(self, messages: Mapping[str, Message]) -> tuple[Tensor, Tensor]:
        """Flatten encoded updates into two tensors: the ordinary elements, and the running statistics."""
        entries, buffers = list[Tensor](), [torch.empty(0)]
        for name, count in self._buffers.items():
            *parts, last = (part.reshape(-1) for part in messages[name])  # running statistics are at the end
            entries += [*parts, last[: len(last) - count]]
            buffers.append(last[len(last) - count :])
        return torch.cat(entries or [torch.empty(0)]), torch.cat(buffers)  # an algorithm may share no update

    def reply(self, request: Request, own: Participant) -> InMemoryReply:
        """Handle a request of the secure-aggregation protocol on a client.

        Raises:
            Refused: if it would reveal more than a sum of enough clients.
        """
        if request.kind == MEMBERS:
            found = member_cards.exchange_cards(request.tensors, own)
        else:
            found = self.protocol.reply(request.kind, request.tensors, self.words, own)
        return InMemoryReply(
            own.number, request.round, found, {"samples": 0.0, "steps": 0.0, "loss": 0.0}, request.kind
        )

    def mean(
        self, total: Words, weight: float, terms: int, at: Callable[[str], StepContext]
    ) -> tuple[dict[str, Tensor], float, float]:
        """Decode a sum, and divide it by its weight.

        Args:
            terms: the number of terms for which the updates were encoded.
            at: function that returns the context in which an update was encoded, given its name.

        Returns:
            The mean updates by name, the mean loss, and the mean early-stopping metric.
        """
        entries, losses = self.encodings(terms)
        flat, found, start = entries.decode(total[0]).div_(weight), dict[str, Tensor](), 0
        digits = total[1][self._numbers :].view(MultiplePrecision.words, -1)
        running, sums = MultiplePrecision(terms).decode(digits).tensor_split([digits.shape[1] - self._sums])
        buffers = iter(running.div_(weight).split([*self._buffers.values()]))
        for name, message in self._encoded.items():
            sizes = [part.numel() for part in message]
            count = sum(sizes) - self._buffers[name]
            encoded, statistics = flat[start : start + count], next(buffers)
            own = (torch.cat([encoded, statistics]) if len(statistics) else encoded).split(sizes)
            parts = (each.reshape(part.shape).to(part.dtype) for each, part in zip(own, message, strict=True))
            found[name] = self.uplink.decode(tuple(parts), self.templates[name], at(name))
            start += count
        loss, *measured = losses.decode(total[1][: self._numbers]).tolist()
        measure = measured[0] / measured[1] if measured and measured[1] else math.nan
        return found, loss / weight, measure if self._pooled is None else self._pooled.evaluate(sums)


def protected_updates(
    uplink: Exchange, algorithm: Algorithm, training: Training, clients: int
) -> ProtectedUpdates | None:
    """Return how a recipe's updates are protected; None without secure aggregation."""
    privacy = find_privacy(uplink)
    if privacy is None or privacy.protocol is None:
        return None
    return ProtectedUpdates(privacy.settings, privacy.protocol, uplink, algorithm, training, clients)
