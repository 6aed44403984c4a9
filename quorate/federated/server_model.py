"""The server's half of a federated algorithm: broadcast, validation and aggregation of replies, step of the model."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple, cast

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.messages import Message, Ragged, describe_message, size_in_bytes
from quorate.core.missing_gradients import empty_sum
from quorate.core.precision import widen, widen_dtype
from quorate.core.prng import StepContext
from quorate.core.tensor_files import align
from quorate.core.trees import Tree, branch, leaf, map_tree
from quorate.exchange.codecs import Codec, Plain
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.common.cast import Cast
from quorate.exchange.codecs.common.properties import keeps_residual
from quorate.exchange.codecs.common.quantizer import Quantizer
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.federated import Reply, client_measures
from quorate.federated.algorithms import Algorithm, Averaging, Combined
from quorate.federated.client import uplink_context
from quorate.federated.client_selection import ClientStatistics
from quorate.federated.lazy_updates import UpdateSum
from quorate.federated.pooled_measures import SUMS, find_pooled_measure
from quorate.federated.private_mean import private_mean
from quorate.federated.private_updates import equal_weights, find_privacy, withholds_losses
from quorate.federated.protected_updates import (
    LOSS_TOO_LARGE,
    MEASURE_TOO_LARGE,
    NAME,
    WEIGHT,
    Revealed,
)
from quorate.federated.protection import choose_protection
from quorate.federated.running_statistics import ServerBuffers, adapt_to_model
from quorate.federated.update_pieces import PIECE, ReplyInFile, is_large_update, read_pieces, squared_norm, sum_pieces
from quorate.training.outer_optimizers import OuterOptimizer, outer_step
from quorate.training.outer_optimizers.sgd import Sgd
from quorate.training.training import Training

CACHE_BYTES = 1 << 29
"""Memory for decoded updates, where the aggregator needs only their sum; updates beyond it are decoded once more."""
_CACHE_BYTES_OF_FILES = 1 << 24  # the same on a real server, whose memory must not grow with the number of clients
_NUMBERS = ("samples", "loss", "steps")  # of every reply
_UPDATE = "update"  # what algorithms call the difference of the parameters
_STATISTICS = ("samples", "losses", "seconds", "rates", "times", "since")  # the fields of `ClientStatistics`


class _Validated(NamedTuple):
    """A reply that has passed validation.

    Args:
        decoded: the reply's decoded updates (d,) by name, if they are cached.
        norm: the L2 norm of the reply's `update`; inf if it has none.
    """

    reply: Reply
    decoded: dict[str, Tensor]
    norm: float


class ServerModel:
    """The global model, and all other state of the server that lasts longer than a round.

    Args:
        training: the task's model, and the run's random stream.
        uplink: codecs of the clients' updates, and their aggregator.
        downlink: codecs of the broadcast.
        algorithm: computes the pseudo-gradient from the aggregate.
        optimizer: the outer optimizer, which steps with the pseudo-gradient.
        size: number of clients.
        expected: number of replies in an update, which differential privacy divides by.
        max_staleness: number of model updates by which a reply may be late.

    Raises:
        RecipeError: if noise would damage the model's running statistics.
    """

    def __init__(
        self,
        training: Training,
        uplink: Exchange,
        downlink: Exchange,
        algorithm: Algorithm,
        optimizer: OuterOptimizer,
        size: int,
        expected: int = 1,
        max_staleness: int = 0,
    ) -> None:
        algorithm, uplink, downlink = adapt_to_model(training, algorithm, uplink, downlink)
        self._buffers = ServerBuffers(training, max_staleness)
        self._training = training
        self._uplink = uplink
        self._downlink = downlink
        self._algorithm = algorithm
        self._optimizer = optimizer
        self._size = size
        self._initial = training.initial()
        self.parameters = self._initial
        """(d,), read-only; `update` copies them first if they are the initial ones, or a request still holds them."""
        self._loan: Callable[[], object] = lambda: None
        self._algorithm_state = _without_views(algorithm.init(self.parameters), self.parameters)
        self._optimizer_state = _without_views(optimizer.init(self.parameters), self.parameters)
        self._downlink_state: dict[str, Tree] = {}
        self._templates = dict(algorithm.says(training.initial(), training.layout))
        self._validated: dict[tuple[int, int], _Validated] = {}
        self._cached_bytes = 0
        self._known: dict[str, dict[int, float]] = {name: {} for name in _STATISTICS}
        self._protected = choose_protection(uplink, algorithm, training, size)
        self._pooled = find_pooled_measure(training.task)
        self._round = 0
        self._private = private_mean(uplink, training, expected)

    @property
    def known(self) -> ClientStatistics:
        """The server's statistics of its clients."""
        return ClientStatistics(**self._known)

    def learn(self, statistic: str, client: int, value: float) -> None:
        """Record a client's value of one field of `ClientStatistics`."""
        self._known[statistic][client] = value

    def state(self) -> Tree:
        """Return the whole state, for a checkpoint."""
        known = {name: torch.full((self._size,), math.nan, dtype=torch.float64) for name in self._known}
        for name, values in self._known.items():
            known[name][list(values)] = torch.tensor(list(values.values()), dtype=torch.float64)
        state: dict[str, Tensor | Tree] = {
            "parameters": self.parameters,
            "algorithm": self._algorithm_state,
            "outer": self._optimizer_state,
            "downlink": dict(self._downlink_state),
            "known": known,
        }
        if self._private is not None:
            state["privacy"] = self._private.state()
        sent_buffers = self._buffers.state()
        if sent_buffers:
            state["sent_buffers"] = sent_buffers
        return state

    def load(self, state: Tree) -> None:
        """Restore a state that `state` returned, taking ownership of its tensors."""
        given = leaf(state, "parameters")
        if given is self._initial:
            self.parameters = given
        elif is_large_update(given):
            self.parameters = align(given)
        else:
            self.parameters = given.clone()
        self._algorithm_state = branch(state, "algorithm")
        self._optimizer_state = branch(state, "outer")
        downlink = branch(state, "downlink")
        known = branch(state, "known")
        self._downlink_state = {name: branch(downlink, name) for name in downlink}
        for name in known:
            values = leaf(known, name).tolist()
            self._known[name] = {client: value for client, value in enumerate(values) if not math.isnan(value)}
        if self._private is not None:
            self._private.load(branch(state, "privacy"))
        self._buffers.load(branch(state, "sent_buffers"))
        self._forget_replies()

    def broadcast(self, round: int, ends_first: bool = False) -> dict[str, Message]:
        """Encode the tensors that clients receive in a round; the state of a codec lasts from one round to the next.

        `update` does not change them.

        Args:
            ends_first: Whether the caller drops them before `update`, so that large parameters need no copy.
        """
        self._round = round
        self._buffers.record_broadcast(round, self.parameters)
        tensors = self._algorithm.broadcast(self.parameters, self._algorithm_state, self._training.layout)
        at = StepContext(round, 0, self._size, self._training.rand.fold("downlink"))
        messages = {}
        for name, tensor in sorted(tensors.items()):
            state = self._downlink_state.get(name)
            if state is None:
                state = self._downlink.init(tensor)
            is_unchanged = tensor is self.parameters and isinstance(self._downlink.codec, Identity)
            can_lend = ends_first and is_unchanged and is_large_update(tensor)
            sent = self._lend_parameters() if can_lend else tensor.clone()
            messages[name], self._downlink_state[name] = self._downlink.encode(sent, state, at)
        return messages

    def _lend_parameters(self) -> Tensor:
        """Return the parameters without a copy.

        `_loan` tracks whether the result, or any view of it, is still in use.
        """
        if self.parameters.device.type != "cpu":
            return self.parameters.clone()
        if self._loan() is not None:
            self._ensure_own_parameters()
        array = self.parameters.view(torch.uint8).numpy()
        self._loan = weakref.ref(array)  # the storage of the result holds the array
        return torch.from_numpy(array).view(self.parameters.dtype)

    def _ensure_own_parameters(self) -> None:
        """Copy the parameters if they are shared with other readers, so that they can be modified in place."""
        if self.parameters is self._initial or self._loan() is not None:
            self.parameters = self.parameters.clone()
            self._loan = lambda: None

    def validate(self, reply: Reply) -> str | None:
        """Return why a reply can't be used; None if it can.

        This decodes its updates. `update` uses the result, and decodes again only what did not fit into the cache.
        """
        for name in (*_NUMBERS, *self._algorithm.tells()):
            value = reply.numbers.get(name)
            if value is None or not math.isfinite(value) or (value < 0 and name != "loss"):
                return f"its `{name}` is {value}"
        if self._protected is not None:
            return self._validate_protected(reply)
        if self._pooled is not None and not self._pooled.has_valid_sums(reply):
            return f"its `{SUMS}` for early stopping are missing or out of range"
        decoded = dict[str, Tensor]()
        norm = math.inf
        for name, like in self._templates.items():
            try:
                message = reply.message(name)
                limits = self._uplink.emits(like)
                if not _fits(message, limits):
                    return f"its `{name}` is {describe_message(message)}, not {describe_message(limits)}"
                update = self._uplink.decode(message, like, self._context(name, reply))
            except (QuorateError, LookupError) as error:
                return f"its `{name}` can't be decoded: {error}"
            square = self._compute_squared_norm(reply, name, update)
            if square is None:
                return f"its `{name}` holds NaN or infinity"
            if name == _UPDATE:
                norm = square**0.5
            decoded[name] = update
        cached = self._admit_to_cache(reply, decoded)
        self._validated[reply.client, reply.round] = _Validated(reply, cached, norm)
        return None

    def _compute_squared_norm(self, reply: Reply, name: str, update: Tensor) -> float | None:
        """Return the squared L2 norm of a reply's decoded update `name`; None if an entry is not finite."""
        like = self._templates[name]
        # Clipping depends on the last bits of the norm, which a sum over chunks would change.
        if self._private is not None:
            return squared_norm([widen(update)])
        if not is_large_update(like):
            return squared_norm([update])
        if self._reads_pieces([reply], like):
            return squared_norm(read_pieces(cast(ReplyInFile, reply), name, like))
        return squared_norm(update.split(PIECE))

    def _validate_protected(self, reply: Reply) -> str | None:
        """Check the weight and shapes of a protected reply, whose content is hidden; return the problem, or None."""
        assert self._protected is not None
        if not 0 < reply.numbers.get(WEIGHT, math.nan) <= 1:
            return f"its `{WEIGHT}` is {reply.numbers.get(WEIGHT)}"
        like = self._protected.reply_like("train")[NAME]
        try:
            message = reply.message(NAME)
        except (QuorateError, LookupError) as error:
            return f"its `{NAME}` can't be read: {error}"
        if not _fits(message, like):
            return f"its `{NAME}` is {describe_message(message)}, not {describe_message(like)}"
        return None

    def _reads_pieces(self, replies: Sequence[Reply], like: Tensor) -> bool:
        """Return whether updates shaped like `like` are read from the replies' files in chunks."""
        is_plain = is_large_update(like) and isinstance(self._uplink.codec, Identity)
        return is_plain and all(isinstance(reply, ReplyInFile) for reply in replies)

    def _admit_to_cache(self, reply: Reply, decoded: dict[str, Tensor]) -> dict[str, Tensor]:
        """Reserve cache space for a reply's decoded updates and return them; {} if they should not be cached."""
        codec = self._uplink.codec
        if isinstance(codec, Identity):
            return {}  # decoding costs nothing
        if self._uplink.needs_individual_updates:
            return decoded  # the aggregator needs all of them in memory anyway
        size = self._cached_bytes + size_in_bytes(tuple(decoded.values()))
        capacity = CACHE_BYTES
        if hasattr(reply, "read_piece"):
            capacity = _CACHE_BYTES_OF_FILES
        if size > capacity or not all(_adds_all_entries(codec, len(update)) for update in decoded.values()):
            return {}
        self._cached_bytes = size
        return decoded

    def _forget_replies(self) -> None:
        """Clear the cache of validated replies."""
        self._validated.clear()
        self._cached_bytes = 0

    def weights(self, replies: Sequence[Reply], discounts: Sequence[float] | None = None) -> list[float]:
        """Return the weight of each reply, not normalised; see `update`."""
        counts = equal_weights(self._uplink, self._algorithm.weights([reply.numbers for reply in replies]))
        discounts = discounts or [1.0] * len(counts)
        return [count * discount for count, discount in zip(counts, discounts, strict=True)]

    def early_stopping_metric(self, replies: Sequence[Reply], revealed: Revealed | None) -> float:
        """Return the clients' mean or pooled metric of the model that they received; nan if they report none.

        Args:
            revealed: the revealed sum of protected updates, which includes their metrics; None without secure
                aggregation.
        """
        if revealed is not None:
            return revealed.measure
        if self._pooled is not None:
            sums = sum((reply.message(SUMS)[0] for reply in replies), self._pooled.zeros())
            return self._pooled.evaluate(sums)
        return client_measures.mean([reply.numbers for reply in replies], self.weights(replies))

    def update(
        self,
        replies: Sequence[Reply],
        discounts: Sequence[float] | None = None,
        damped: bool = False,
        revealed: Revealed | None = None,
    ) -> tuple[float, dict[str, float]]:
        """Aggregate replies in the order given, and update the global model.

        Args:
            replies: validated replies, at least one.
            discounts: factors of their weights, not all 0; None for 1.
            damped: whether discounts shorten the step, instead of moving weight to other replies.
            revealed: the mean of protected updates.

        Returns:
            The weighted mean of the clients' training losses, and metrics: the number of `clients`; the length
            `step_norm` of the pseudo-gradient, and the mean length `client_norm` of the clients' updates: the further
            clients drift apart, the more the second exceeds the first.
        """
        if revealed is None:
            undiscounted = sum(self.weights(replies))
            counts = self.weights(replies, discounts)
        else:
            undiscounted = revealed.undiscounted
            counts = list(revealed.counts)
        weights = _normalize(counts)
        share = 1.0
        if undiscounted:
            share = sum(counts) / undiscounted
        factor = 1.0
        is_noisy = self._private is not None and self._private.is_noisy  # then discounts shorten the step already
        if damped and not is_noisy:
            factor = share
        of_replies = self._measure_replies(replies)
        self._ensure_own_parameters()
        buffers = self._buffers.copy(self.parameters)
        if revealed is None and self._steps_in_pieces(replies):
            of_step = {"step_norm": self._step_in_pieces(replies, weights, factor)}
        else:
            aggregates, of_privacy = self._aggregate_all(replies, weights, discounts, share, revealed)
            self._forget_replies()  # before the step needs memory
            of_step = {"step_norm": self._step(aggregates, replies, weights, factor), **of_privacy}
        rounds = [reply.round for reply in replies]
        self._buffers.correct(self.parameters, buffers, rounds, [factor * weight for weight in weights])
        self._forget_replies()
        for reply in replies:
            if revealed is None:
                self.learn("losses", reply.client, reply.numbers["loss"])
            self.learn("samples", reply.client, reply.numbers["samples"])
        used = [reply for reply in replies if revealed is None or reply.client not in revealed.invalid]
        loss = self._compute_mean_loss(replies, weights, revealed)
        return loss, {"clients": float(len(used)), **of_step, **of_replies}

    def _compute_mean_loss(
        self, replies: Sequence[Reply], weights: Sequence[float], revealed: Revealed | None
    ) -> float:
        """Return the weighted mean of the clients' training losses; nan if clients withhold them."""
        if withholds_losses(find_privacy(self._uplink)):
            return math.nan
        if revealed is not None:
            loss = revealed.loss
        else:
            loss = sum(weight * reply.numbers["loss"] for weight, reply in zip(weights, replies, strict=True))
        if loss == 0 and self._training.own_code is not None:  # the training function returns no loss
            return math.nan
        return loss

    def _measure_replies(self, replies: Sequence[Reply]) -> dict[str, float]:
        """Return how many replies have a loss or a metric too large for a secure sum, and their `client_norm`."""
        metrics = {}
        for name in (LOSS_TOO_LARGE, MEASURE_TOO_LARGE):
            count = sum(name in reply.numbers for reply in replies)
            if count:
                metrics[name] = float(count)
        norms = []
        for reply in replies:
            validated = self._validated.get((reply.client, reply.round))  # None if it was accepted before a crash
            if validated is not None and validated.norm < math.inf:
                norms.append(validated.norm)
        if norms:
            metrics["client_norm"] = sum(norms) / len(norms)
        return metrics

    def _aggregate_all(
        self,
        replies: Sequence[Reply],
        weights: Sequence[float],
        discounts: Sequence[float] | None,
        share: float,
        revealed: Revealed | None,
    ) -> tuple[dict[str, Tensor], Mapping[str, float]]:
        """Return the aggregates by name, with clipping and noise if there are any, and their metrics; see `update`.

        Args:
            weights: The weights of the replies, which sum to 1.
            share: The fraction of the replies' weight that remains after their discounts.
        """
        private = self._private
        factors = weights
        lengths = list[float]()
        if private is not None and revealed is None:
            lengths = [self._norm(reply) for reply in replies]
            factors = private.weights(lengths, weights, discounts or [1.0] * len(replies))
        if revealed is None:
            aggregates = {name: self._aggregate(name, like, replies, factors) for name, like in self._templates.items()}
        else:
            aggregates = dict(revealed.updates)
            if private is not None:
                used = share * sum(count > 0 for count in revealed.counts)  # updates, less their discounts
                aggregates = {name: private.rescale_mean(mean, used) for name, mean in aggregates.items()}
        if self._uplink.on_update is not None and _UPDATE in aggregates:
            at = StepContext(self._round, 0, self._size, self._training.rand)
            self._uplink.on_update(aggregates[_UPDATE], at)
        if private is None:
            return aggregates, {}
        metrics = private.finish(aggregates[_UPDATE], self._round, lengths)
        aggregates[_UPDATE] = aggregates[_UPDATE].to(self._templates[_UPDATE].dtype)
        return aggregates, metrics

    def _step(
        self, aggregates: Mapping[str, Tensor], replies: Sequence[Reply], weights: Sequence[float], factor: float
    ) -> float:
        """Step the model by `factor` times the algorithm's pseudo-gradient, and return the norm of that product."""
        layout = self._training.layout
        combined = Combined(aggregates, weights, [reply.numbers for reply in replies], self._size)
        pseudo_gradient, self._algorithm_state = self._algorithm.server(
            self.parameters, self._algorithm_state, combined, layout
        )
        buffers = layout.buffers
        if buffers and _UPDATE in aggregates and len(aggregates[_UPDATE]) == len(pseudo_gradient):
            # Corrections of the algorithm are for gradients: buffers are averaged.
            pseudo_gradient = torch.cat([pseudo_gradient[:-buffers], aggregates[_UPDATE][-buffers:]])
        if factor != 1:
            pseudo_gradient = pseudo_gradient * factor
        self.parameters, self._optimizer_state = outer_step(
            self._optimizer, self.parameters, pseudo_gradient, self._optimizer_state, buffers
        )
        if not is_large_update(pseudo_gradient):
            return float(pseudo_gradient.norm())
        return math.hypot(*(float(piece.norm()) for piece in pseudo_gradient.split(PIECE)))

    def _steps_in_pieces(self, replies: Sequence[Reply]) -> bool:
        """Return whether the model can be updated chunk by chunk during summation, as in plain federated averaging."""
        return (
            type(self._optimizer) is Sgd
            and getattr(self._algorithm.server, "__func__", None) is Averaging.server
            and self._templates.keys() == {_UPDATE}
            and self._templates[_UPDATE].shape == self.parameters.shape
            and self._private is None
            and not self._uplink.needs_individual_updates
            and self._reads_pieces(replies, self._templates[_UPDATE])
        )

    def _step_in_pieces(self, replies: Sequence[Reply], weights: Sequence[float], factor: float) -> float:
        """Update the model like `_step`, but chunk by chunk without storing the sum, and return the step's norm."""
        at = StepContext(self._round, 0, self._size, self._training.rand)
        lengths = list[float]()
        first_buffer = len(self.parameters) - self._training.layout.buffers
        for number, piece in enumerate(self._sum_pieces(_UPDATE, replies, weights)):
            if self._uplink.on_update is not None:
                self._uplink.on_update(piece, at)
            if factor != 1:
                piece.mul_(factor)
            start = number * PIECE
            stop = start + len(piece)
            buffers = min(len(piece), max(0, stop - first_buffer))
            outer_step(self._optimizer, self.parameters[start:stop], piece, {}, buffers)
            lengths.append(float(piece.norm()))
        return math.hypot(*lengths)

    def _sum_pieces(self, name: str, replies: Sequence[Reply], weights: Sequence[float]) -> Iterator[Tensor]:
        """Yield, in chunks, the weighted sum of the update `name` over replies that are stored in files."""
        return sum_pieces(cast(Sequence[ReplyInFile], replies), weights, name, self._templates[name])

    def _norm(self, reply: Reply) -> float:
        """Return the L2 norm of a reply's update, decoding it again if the reply was accepted before a crash."""
        validated = self._validated.get((reply.client, reply.round))
        if validated is not None:
            return validated.norm
        return float(widen(self.decode(reply)).norm())

    def decode(self, reply: Reply) -> Tensor:
        """Return the `update` (d,) of a validated reply; read-only."""
        like = self._templates[_UPDATE]
        return self._uplink.decode(reply.message(_UPDATE), like, self._context(_UPDATE, reply))

    def _aggregate(self, name: str, like: Tensor, replies: Sequence[Reply], weights: Sequence[float]) -> Tensor:
        """Aggregate one of the updates; a mean is summed up reply by reply, so that they need not fit into memory."""
        uplink = self._uplink
        if uplink.needs_individual_updates:
            updates = []
            for reply in replies:
                decoded = self._pop_cached_update(name, reply)
                if decoded is None:
                    decoded = uplink.decode(reply.message(name), like, self._context(name, reply))
                updates.append(decoded)
            clients = [reply.client for reply in replies]
            return uplink.combine(updates, weights, self._context(name, replies[-1]), clients)
        if self._private is not None and name == _UPDATE and like.dtype != widen_dtype(like.dtype):
            # In 16 bits, rounding would let a client change the sum by more than `clip_norm`.
            total = torch.zeros_like(like, dtype=widen_dtype(like.dtype))
            for reply, weight in zip(replies, weights, strict=True):
                self._pop_cached_update(name, reply)
                total.add_(self.decode(reply), alpha=weight)
            return total
        if self._reads_pieces(replies, like):
            total = torch.empty_like(like)
            for place, piece in zip(total.split(PIECE), self._sum_pieces(name, replies, weights), strict=True):
                place.copy_(piece)
            return total
        total = empty_sum(like) if isinstance(uplink.codec, Identity) else torch.zeros_like(like)
        lazy_sum = UpdateSum()
        for reply, weight in zip(replies, weights, strict=True):
            decoded = self._pop_cached_update(name, reply)
            if decoded is not None:
                total.add_(decoded, alpha=weight)
                continue
            message = reply.message(name)
            if not lazy_sum.add_if_lazy(message[0], weight):
                uplink.add(total, message, weight, self._context(name, reply))
        lazy_sum.add_to(total)
        return total

    def _pop_cached_update(self, name: str, reply: Reply) -> Tensor | None:
        """Remove and return a reply's decoded update from the cache; None if it is not cached."""
        validated = self._validated.get((reply.client, reply.round))
        if validated is None or validated.reply is not reply:
            return None
        return validated.decoded.pop(name, None)

    def _context(self, name: str, reply: Reply) -> StepContext:
        """Return the codec's `StepContext` for the update `name` of a reply's client and round."""
        return uplink_context(self._training, self._size, name, reply.client, reply.round)


def _normalize(weights: Sequence[float]) -> list[float]:
    """Divide weights by their sum; return equal weights if all are 0."""
    total = sum(weights)
    if not total:
        return [1 / len(weights) for _ in weights]
    return [weight / total for weight in weights]


def _without_views(state: Tree, tensor: Tensor) -> Tree:
    """Return `state` with clones in place of any tensors that share storage with `tensor`."""
    address = tensor.untyped_storage().data_ptr()

    def clone_if_shared(each: Tensor) -> Tensor:
        if each.untyped_storage().data_ptr() == address:
            return each.clone()
        return each

    return map_tree(clone_if_shared, state)


def _fits(message: Message, limits: Message) -> bool:
    """Return whether a message has the dtypes and shapes of the limits; a ragged one may have fewer rows."""
    if len(message) != len(limits):
        return False
    for tensor, limit in zip(message, limits, strict=True):
        if tensor.dtype != limit.dtype or tensor.dim() != limit.dim() or tensor.shape[1:] != limit.shape[1:]:
            return False
        if isinstance(limits, Ragged) and limit.dim():
            if len(tensor) > len(limit):
                return False
        elif tensor.shape != limit.shape:
            return False
    return True


def _adds_all_entries(codec: Codec, d: int) -> bool:
    """Return whether `codec.add` is bit-identical to decoding an update (d,) and then adding it.

    Sparse messages are added entry by entry instead, in O(k), and rounded otherwise; so are scaled ones.
    """
    if keeps_residual(codec):
        return codec.bound(d) == codec.codec.bound(d) and _adds_all_entries(codec.codec, d)
    if isinstance(codec, Chain):
        return not codec.parts or _adds_all_entries(codec.parts[0], d)
    return type(codec).add in (Plain.add, Quantizer.add, Cast.add)
