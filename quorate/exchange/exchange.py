"""The exchange: every worker sends its update, and every worker receives the aggregate of all.

The route is derived, not chosen. By default, an exchange is one all-reduce of the update. If the codec is linear (the
decoded sum of the messages is the sum of the decoded messages) and the aggregator needs no more than that sum, messages
are summed by an all-reduce; a codec may instead have collectives of its own. If the aggregator needs each worker's
update, messages are gathered, decoded and aggregated by every worker. All other messages, above all sparse ones, are
decoded and summed by a sparse collective.

A model's buffers, such as running statistics, are not encoded. They travel with the encoded parameters, in the same
message or at the same time, so that an exchange takes no further round of communication.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any, Protocol, cast

import torch
from torch import Tensor

from quorate.core.errors import RecipeError, RunError, _RunDiverged
from quorate.core.flat_views import FlatView, get_template
from quorate.core.group_node import GroupNode
from quorate.core.layout import Layout
from quorate.core.messages import Message, MessageProperties, Ragged, Visibility, require, require_shapes, size_in_bytes
from quorate.core.missing_gradients import find_marked, set_marks, without_marks
from quorate.core.node import Node, once_in_simulation
from quorate.core.prng import StepContext
from quorate.core.state_names import clear_residuals
from quorate.core.trees import branch, leaf
from quorate.exchange.adversary import Adversary
from quorate.exchange.aggregation import combine
from quorate.exchange.aggregators import Aggregator, aggregator_name, required_visibility, runtime_arguments
from quorate.exchange.aggregators.common.properties import is_mean
from quorate.exchange.aggregators.mean import mean
from quorate.exchange.codecs import Codec, CollectiveCodec, Side, State
from quorate.exchange.codecs.common.properties import keeps_residual
from quorate.exchange.codecs.error_feedback import find_quantizer
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.coding_time import decoding_seconds, encoding_seconds
from quorate.exchange.collectives import Collective
from quorate.exchange.collectives.backend import backend
from quorate.exchange.collectives.direct import direct
from quorate.exchange.outlier_scores import OutlierScores
from quorate.exchange.sparse_collectives import (
    Load,
    SparseCollective,
    SparseMessage,
    _sums_blocks,
    estimate_load,
    is_lossy,
    sends_entries,
)
from quorate.exchange.sparse_collectives.gather import gather
from quorate.exchange.value_checks import checks_values


class PrivacyLink(Protocol):
    """The interface of a mechanism that protects encoded updates; see `quorate.privacy`."""

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Return the properties of protected messages; raise `Incompatible` if these can't be protected."""


Weights = Sequence[float] | None
"""One weight per worker, identical on all workers and summing to 1; None for equal weights."""


@dataclass(frozen=True)
class Exchange:
    """How updates are compressed, sent and aggregated.

    Args:
        codec: the codec that compresses updates.
        aggregator: the rule that combines the updates.
        collective: the all-reduce that sums messages if the codec is linear. Except with `backend` and `direct`, only
            one exchange may run at a time.
        sparse_collective: the algorithm that sums the messages of sparsifiers.
        layout: the parameters that an update's entries belong to, if known.
        on_update: a callback that receives each update, or chunk of one, before it is encoded; it must not modify it.
        adversary: the attack that makes some of the workers Byzantine.
        on_scores: a callback that receives each worker's outlier score, if updates are aggregated individually.
        privacy: the mechanism that protects the encoded updates of a federation's clients.
        on_coding: a callback that receives the seconds of encoding and decoding; see `quorate.exchange.coding_time`.
        is_scaled: a function that returns, identically on all workers, whether the next updates are gradients of a
            scaled loss. If one of those has overflowed, all workers receive infinity and keep their states, so that a
            `GradScaler` skips the step.

    Raises:
        Incompatible: if the codecs can't be chained, the aggregator needs more than they reveal, or a collective is
            given that would not be used.

    Example:
        >>> from quorate.exchange.codecs.top_k import TopK
        >>> gradient = torch.zeros(1000)
        >>> quorate.Exchange().message_bytes(gradient)
        4000
        >>> quorate.Exchange(codec=TopK(ratio=0.01)).message_bytes(gradient)  # 10 values, and their places
        52
    """

    codec: Codec = field(default_factory=Identity)
    aggregator: Aggregator = mean
    collective: Collective = backend
    sparse_collective: SparseCollective = gather
    layout: Layout | None = field(default=None, repr=False)
    on_update: Callable[[Tensor, StepContext], None] | None = field(default=None, repr=False, compare=False)
    adversary: Adversary | None = None
    on_scores: Callable[[OutlierScores], None] | None = field(default=None, repr=False, compare=False)
    privacy: PrivacyLink | None = None
    on_coding: Callable[[float], None] | None = field(default=None, repr=False, compare=False)
    is_scaled: Callable[[], bool] | None = field(default=None, repr=False, compare=False)
    # Whether a tensor of another length than the layout's is no part of the model, and so has no buffers.
    _sends_other_tensors: bool = field(default=False, repr=False)

    def __post_init__(self) -> None:
        """Check that the exchange's components are compatible with each other."""
        require_compatible(self)

    def laid_out(self, layout: object) -> Exchange:
        """Return the exchange adapted to a model's parameter `Layout`; for any other object, return it unchanged."""
        if not isinstance(layout, Layout):
            return self
        if layout.dtype.is_complex and not isinstance(self.codec, Identity):
            raise RecipeError(f"{self.codec} can't encode the model's complex parameters", "leave out [[codec]]")
        return replace(self, codec=self.codec.laid_out(layout.parameters), layout=layout)

    def _count_buffer_entries(self, update: Tensor) -> int:
        """Return how many trailing entries of an update are a model's buffers, which bypass the codec.

        Raises:
            RunError: if that is unknown because the update holds only a part of the parameters.
        """
        if self.layout is None or not self.layout.buffers or isinstance(self.codec, Identity):
            return 0
        if len(update) != self.layout.numel:
            if self._sends_other_tensors:
                return 0
            raise RunError(
                f"{self.codec} can't encode a part of a model with running statistics, such as BatchNorm's",
                "leave out [[codec]], or use GroupNorm",
            )
        return self.layout.buffers

    def encoded_entries(self, update: Tensor) -> Tensor:
        """Return a view of the entries that the codec encodes: all but a model's buffers."""
        return update[: len(update) - self._count_buffer_entries(update)]

    @cached_property
    def _of_parameters(self) -> Exchange:
        """The same exchange for the parameters only, without the buffers."""
        assert self.layout is not None
        return replace(self, layout=self.layout.parameters)

    def init(self, like: Tensor) -> State:
        """Return the state before the first step: the codec's, and the last aggregate if the aggregator needs it."""
        like = get_template(like)
        state = self.codec.init(self.encoded_entries(like))
        if not self._is_stateful:
            return state
        return {"codec": state, "last": torch.full_like(like, torch.nan)}

    def __call__(
        self,
        node: Node,
        update: Tensor,
        state: State,
        at: StepContext,
        weights: Weights = None,
        *,
        weighted: bool = False,
    ) -> Coroutine[Any, Any, tuple[Tensor, State]]:
        """Send this worker's update, and receive the aggregate.

        Args:
            node: the node of all workers, or of a group if only its members exchange.
            update: this worker's update (d,); it is donated.
            state: the state that `init` or the previous exchange has returned.
            at: the step context; in a group, this worker's rank and the size are taken from the node.
            weighted: whether the update has already been multiplied by its weight; only if `uses_all_reduce`.

        Returns:
            The read-only aggregate (d,), and the new state.
        """
        if isinstance(update, FlatView):
            return update.exchange(self, state, at, weights)
        if self.is_scaled is not None and not isinstance(self.codec, Identity) and self.is_scaled():
            return self._exchange_without_overflow(node, update, state, at, weights, weighted)
        if self.on_coding is not None:
            return self._exchange_with_coding_time(node, update, state, at, weights, weighted)
        if isinstance(node, GroupNode):
            at = at._replace(rank=node.rank, size=node.size)
        if self.layout is not None and self.layout.often_unused and len(update) == self.layout.numel:
            return self._exchange_with_marks(node, update, state, at, weights, weighted)
        share = 1.0
        if not weighted:
            share = _get_weight(weights, node.rank, node.size)
        frozen = self.frozen_entries(at)
        if frozen:
            return self._exchange_with_frozen(node, update, state, at, share, weights, frozen)
        method = self._select_method(update)
        return method(self, node, update, state, at, share, weights)

    async def _exchange_with_marks(
        self, node: Node, update: Tensor, state: State, at: StepContext, weights: Weights, weighted: bool
    ) -> tuple[Tensor, State]:
        """Exchange gradients, then all-reduce a flag per parameter to mark those for which no worker has a gradient."""
        assert self.layout is not None
        marked = find_marked(self.layout, update)
        names = list(self.layout.entries)
        total, state = await self._without_marks(node, update, state, at, weights, weighted=weighted)
        has_gradient = torch.tensor([float(name not in marked) for name in names], device=total.device)
        users = await node.all_reduce(has_gradient)
        missing = [name for name, count in zip(names, users.tolist(), strict=True) if not count]
        return set_marks(self.layout, total.clone(), missing), state

    @cached_property
    def _without_marks(self) -> Exchange:
        """A copy of this exchange whose layout lists no parameters as often unused."""
        assert self.layout is not None
        return replace(self, layout=replace(self.layout, often_unused=frozenset()))

    async def _exchange_without_overflow(
        self, node: Node, update: Tensor, state: State, at: StepContext, weights: Weights, weighted: bool
    ) -> tuple[Tensor, State]:
        """Exchange the updates if all workers' are finite; otherwise return infinity, with 0 for a model's buffers."""
        encoded = self.encoded_entries(update)
        has_overflow = torch.isfinite(encoded).all().logical_not()
        overflows = await node.all_reduce(has_overflow.to(torch.float32).reshape(1))
        if not overflows:
            return await self._without_scaling(node, update, state, at, weights, weighted=weighted)
        total = torch.zeros_like(update)
        self.encoded_entries(total).fill_(torch.inf)
        return total, state

    @cached_property
    def _without_scaling(self) -> Exchange:
        """A copy of this exchange with `is_scaled` unset."""
        return replace(self, is_scaled=None)

    async def _exchange_with_coding_time(
        self, node: Node, update: Tensor, state: State, at: StepContext, weights: Weights, weighted: bool
    ) -> tuple[Tensor, State]:
        """Exchange updates, and report the modelled time of encoding and of decoding all messages to `on_coding`."""
        assert self.on_coding is not None
        entries = len(self.encoded_entries(update))
        messages = node.size
        if self.uses_all_reduce:
            messages = 1  # only the sum is decoded
        self.on_coding(encoding_seconds(self.codec, entries))
        result = await self._without_coding_time(node, update, state, at, weights, weighted=weighted)
        self.on_coding(messages * decoding_seconds(self.codec, entries))
        return result

    @cached_property
    def _without_coding_time(self) -> Exchange:
        """A copy of this exchange without the `on_coding` callback, which reports coding time."""
        return replace(self, on_coding=None)

    def _select_method(self, update: Tensor) -> Callable[..., Coroutine[Any, Any, tuple[Tensor, State]]]:
        """Return the method that exchanges this update, depending on whether it includes buffers."""
        if not self.needs_individual_updates and self._count_buffer_entries(update):
            return Exchange._exchange_with_buffers
        return self._route

    @cached_property
    def _route(self) -> Callable[..., Coroutine[Any, Any, tuple[Tensor, State]]]:
        """The method that performs an exchange: all-reduce, the codec's own collective, sparse sum or gather."""
        if self.needs_individual_updates:
            return Exchange._gather_and_aggregate
        if not self.uses_all_reduce:
            return Exchange._decode_and_sum
        if self.runs_own_collective:
            return Exchange._run_codec_collective
        return Exchange._all_reduce

    def frozen_entries(self, at: StepContext) -> Sequence[slice]:
        """Return the slices of the parameters that are still frozen in a step."""
        if self.layout is None or not self.layout.first_steps:
            return ()
        return self.layout.at(at.step).frozen_entries

    async def _exchange_with_frozen(
        self,
        node: Node,
        update: Tensor,
        state: State,
        at: StepContext,
        share: float,
        weights: Weights,
        frozen: Sequence[slice],
    ) -> tuple[Tensor, State]:
        """Exchange updates, then restore the entries of frozen parameters, which are equal on all workers.

        They would otherwise be changed by rounding, by codecs that don't preserve 0, and by Byzantine workers.
        """
        own = [update[place].clone() for place in frozen]
        method = self._select_method(update)
        total, state = await method(self, node, update, state, at, share, weights)
        total = total.clone()
        for place, values in zip(frozen, own, strict=True):
            total[place] = values
        clear_residuals(state, frozen)
        return total, state

    async def _exchange_with_buffers(
        self, node: Node, update: Tensor, state: State, at: StepContext, share: float, weights: Weights
    ) -> tuple[Tensor, State]:
        """Exchange the parameters through the codec, and sum the buffers uncompressed."""
        if self._route is Exchange._decode_and_sum and self.sparse_collective is gather:
            return await self._gather_with_buffers(node, update, state, at, weights)
        buffer_entries = self._count_buffer_entries(update)
        parameters, buffers = update.split([len(update) - buffer_entries, buffer_entries])
        add: Collective = backend
        if self.collective is direct:
            add = direct
        summed = add(node, buffers.clone(), share)  # while the codec's messages are on their way
        try:
            total, state = await self._of_parameters._route(
                self._of_parameters, node, parameters.clone(), state, at, share, weights
            )
        except BaseException:
            if isinstance(summed, Coroutine):
                summed.close()  # otherwise Python warns that nobody has awaited it
            raise
        return torch.cat([total, await summed]), state

    async def _gather_with_buffers(
        self, node: Node, update: Tensor, state: State, at: StepContext, weights: Weights
    ) -> tuple[Tensor, State]:
        """All-gather messages that include the buffers, and return the weighted sum of the decoded updates."""
        message, state = self.encode(update, state, at, rank=_with_global_rank(node, at).rank)
        like = self.emits(update)
        messages = await node.all_gather(message, like)

        def add_up() -> Tensor:
            """Decode all gathered messages, and return their weighted sum."""
            total = torch.zeros_like(update)
            for rank, each in enumerate(require_shapes(messages, like, self.codec)):
                weight = _get_weight(weights, rank, len(messages))
                self.add(total, each, weight, at._replace(rank=rank))
            return total

        total = once_in_simulation(messages, add_up, self.codec, Exchange, weights)
        return total, state

    async def _all_reduce(
        self, node: Node, update: Tensor, state: State, at: StepContext, share: float, weights: Weights
    ) -> tuple[Tensor, State]:
        """Encode, sum the messages, and decode the sum."""
        if self.on_update is not None:
            self.on_update(update, at)
        if isinstance(self.codec, Identity):
            total = await self.collective(node, self._forge_if_byzantine(update, at), share)
            return total, state
        self.require_finite(update, _with_global_rank(node, at))
        if share != 1:
            update.mul_(share)
        self._require_summable(update)
        head, side, state = self.codec.encode(update, state, at)
        total = await self.collective(node, head)
        decoded = self.codec.decode(total, side, update, at)
        if checks_values():
            decoded = without_marks(self.layout, decoded)
        return decoded, state

    def _require_summable(self, update: Tensor) -> None:
        """Try a codec that has not declared its messages as summable, once for each length of updates."""
        if self.properties._is_assumed and len(update) not in self._tried_lengths:
            from quorate.exchange.codecs.common.linearity import require_linear

            require_linear(self.codec, update)
            self._tried_lengths.add(len(update))

    @cached_property
    def _tried_lengths(self) -> set[int]:
        return set()

    async def _run_codec_collective(
        self, node: Node, update: Tensor, state: State, at: StepContext, share: float, weights: Weights
    ) -> tuple[Tensor, State]:
        """Sum the updates by the codec's own collectives."""
        if self.on_update is not None:
            self.on_update(update, at)
        self.require_finite(update, _with_global_rank(node, at))
        codec = cast("CollectiveCodec", self.codec)
        total, state = await codec.meet(node, update, state, at, share, self.collective)
        return without_marks(self.layout, total), state

    async def _gather_and_aggregate(
        self, node: Node, update: Tensor, state: State, at: StepContext, share: float, weights: Weights
    ) -> tuple[Tensor, State]:
        """Gather all messages, decode each, and aggregate the updates."""
        last = None
        if self._is_stateful:
            last = leaf(state, "last")
        message, state = self.encode(update, state, at, rank=_with_global_rank(node, at).rank)
        like = self.emits(update)
        exchange = self
        report = self.on_scores
        if isinstance(node, GroupNode) and report is not None:
            exchange = replace(self, on_scores=lambda found: report(found.with_global_ranks(node.ranks)))
        messages = await node.all_gather(message, like)

        def aggregate() -> Tensor:
            """Check the shapes of the gathered messages, decode each, and combine the updates."""
            checked = enumerate(require_shapes(messages, like, self.codec))
            updates = [self.decode(message, update, at._replace(rank=rank)) for rank, message in checked]
            ranks = range(len(updates))
            if last is None or last[:1].isnan().any():  # checkpoints hold NaN before the first step
                return exchange.combine(updates, weights, at, ranks)
            return exchange.combine(updates, weights, at, ranks, last=last)

        total = once_in_simulation(messages, aggregate, self.codec, self.aggregator, weights)
        if self._is_stateful:
            state = {**state, "last": total}
        return total, state

    async def _decode_and_sum(
        self, node: Node, update: Tensor, state: State, at: StepContext, share: float, weights: Weights
    ) -> tuple[Tensor, State]:
        """Sum the decoded messages by the sparse collective; entries that it drops go into the residual."""
        named = _with_global_rank(node, at)
        if self.on_update is not None:
            self.on_update(update, at)
        encoded = self._encode_in_one_pass(update, state, at, named)
        if encoded is None:
            (head, *side), state = self._unobserved.encode(update, state, at, rank=named.rank)
            encoded = (head, tuple(side), False)
        return await self._sum_encoded(node, encoded, update, state, at, share, weights)

    async def _sum_encoded(
        self,
        node: Node,
        encoded: tuple[Tensor, Side, bool],
        update: Tensor,
        state: State,
        at: StepContext,
        share: float,
        weights: Weights,
    ) -> tuple[Tensor, State]:
        """Sum all workers' messages, given this worker's in the form of `SumTaker.take_sum`."""
        head, side, is_cleared = encoded
        like = self.emits(update)
        mine = SparseMessage(_make_message(head, side, like), like, share, self.codec, update, at, weights, is_cleared)
        total, dropped = await self.sparse_collective(node, mine)
        if dropped is not None and keeps_residual(self.codec):
            indices, values = dropped
            state = self.codec.add_to_residual(state, indices.to(update.device), values.to(update.device))
        return total, state

    @cached_property
    def _unobserved(self) -> Exchange:
        """The same exchange without the `on_update` callback."""
        return replace(self, on_update=None)

    def _encode_in_one_pass(
        self, update: Tensor, state: State, at: StepContext, named: StepContext
    ) -> tuple[Tensor, Side, bool] | None:
        """Try the fast path `ErrorFeedback.encode_in_one_pass`; return None if the general `encode` is needed.

        An update that is not finite is refused after it has changed the residual. That does no harm in a collective,
        where the error ends the training of all workers.

        Args:
            named: the step context with the global rank, for error messages.
        """
        is_plain = self.adversary is None and not self._is_stateful
        if not keeps_residual(self.codec) or not is_plain or self.frozen_entries(at):
            return None
        return self.codec.encode_in_one_pass(update, state, at, partial(self.require_finite, at=named))

    def encode(
        self, update: Tensor, state: State, at: StepContext, *, rank: int | None = None
    ) -> tuple[Message, State]:
        """Encode an update, which is donated, into a message that a single peer can decode by `decode`.

        Args:
            rank: this worker's rank for error messages; None for that of `at`.

        Raises:
            RunError: if an entry of the update is not finite, or the codec needs collectives of all workers.
        """
        if self.runs_own_collective:
            raise RunError(
                f"{self.codec} needs collective communication of all workers, but this program sends messages to"
                " single workers",
                'a program with collective communication, e.g. name = "local_sgd" in [program], or another codec',
            )
        buffers = self._count_buffer_entries(update)
        if buffers:
            message, state = self._of_parameters.encode(update[:-buffers], state, at, rank=rank)
            return type(message)((*message, update[-buffers:].clone())), state
        if self.on_update is not None:
            self.on_update(update, at)
        named = at
        if rank is not None:
            named = at._replace(rank=rank)
        self.require_finite(update, named)
        if self.on_coding is not None:
            self.on_coding(encoding_seconds(self.codec, len(update)))
        if self.properties.opens == Visibility.AGGREGATE_ONLY:
            self._require_summable(update)
        like = self.emits(update)
        codec_state = state
        if self._is_stateful:
            codec_state = branch(state, "codec")
        head, side, codec_state = self.codec.encode(self._forge_if_byzantine(update, at), codec_state, at)
        frozen = self.frozen_entries(at)
        if frozen:
            clear_residuals(codec_state, frozen)
        message = _make_message(head, side, like)
        if self._is_stateful:
            return message, {**state, "codec": codec_state}
        return message, codec_state

    def decode(self, message: Message, like: Tensor, at: StepContext) -> Tensor:
        """Decode one worker's message to an update like this one; `at` is the context in which it was encoded."""
        buffers = self._count_buffer_entries(like)
        if buffers:
            *encoded, last = message
            parameters = self._of_parameters.decode(tuple(encoded), like[:-buffers], at)
            return torch.cat([parameters, last])
        self._report_decoding(like)
        head, *side = message
        return self.codec.decode(head, tuple(side), like, at)

    def add(self, total: Tensor, message: Message, share: float, at: StepContext) -> None:
        """Decode one worker's message, and add `share` times the result to `total` (d,); see `decode`."""
        buffers = self._count_buffer_entries(total)
        if buffers:
            *message, last = message  # type: ignore[assignment]
            total[-buffers:].add_(last, alpha=share)
            total = total[:-buffers]
        self._report_decoding(total)
        head, *side = message
        self.codec.add(total, head, tuple(side), share, at)

    def _report_decoding(self, like: Tensor) -> None:
        """Report the modelled time of decoding one message to the `on_coding` callback, if there is one."""
        if self.on_coding is not None:
            self.on_coding(decoding_seconds(self.codec, len(like)))

    def combine(
        self,
        updates: Sequence[Tensor],
        weights: Weights,
        at: StepContext,
        ranks: Sequence[int],
        *,
        last: Tensor | None = None,
        peer: int | None = None,
    ) -> Tensor:
        """Aggregate decoded updates of shape (d,); see `quorate.exchange.aggregation.combine`.

        A robust aggregator gets a model's buffers separately, since their scale would dominate the distances between
        updates.
        """
        layout = self.layout
        if layout is not None and layout.buffers and not is_mean(self.aggregator) and len(updates[0]) == layout.numel:
            end = layout.numel - layout.buffers
            of_buffers = replace(self, layout=None, on_scores=None)
            totals = []
            for exchange, place in ((self._of_parameters, slice(0, end)), (of_buffers, slice(end, layout.numel))):
                parts = [update[place] for update in updates]
                last_part = None
                if last is not None:
                    last_part = last[place]
                totals.append(exchange.combine(parts, weights, at, ranks, last=last_part, peer=peer))
            return torch.cat(totals)
        adversary = None
        if self.injects_at_aggregation:
            adversary = self.adversary
        tensors = None
        if layout is not None and not layout.buffers and len(updates[0]) == layout.numel:
            tensors = tuple(layout.entries.values())
        total = combine(
            self.aggregator,
            updates,
            weights,
            at,
            ranks,
            last=last,
            peer=peer,
            adversary=adversary,
            on_scores=self.on_scores,
            tensors=tensors,
        )
        if isinstance(self.codec, Identity):
            return total
        return without_marks(layout, total)

    def _forge_if_byzantine(self, update: Tensor, at: StepContext) -> Tensor:
        """Return the update that this worker sends: a forged one if it is Byzantine."""
        if self.adversary is None or self.injects_at_aggregation:
            return update
        return self.adversary.forge_update(update, at, self.aggregator)

    def require_finite(self, update: Tensor, at: StepContext) -> None:
        """Reject an update with NaN or infinity, which a codec would hide, spread or keep forever; costs one read pass.

        Raises:
            RunError: naming step, rank and parameter.
        """
        if not isinstance(self.codec, Identity) and checks_values():
            require_finite(update, at, f"{self.codec} can't encode", self.layout)

    def emits(self, like: Tensor) -> Message:
        """Return template tensors with the shapes and dtypes of the message for an update like `like`."""
        buffers = self._count_buffer_entries(like)
        message = self.codec.emits(self.encoded_entries(like))
        if not buffers:
            return message
        return type(message)((*message, like[-buffers:]))

    def message_bytes(self, like: Tensor) -> int:
        """Return the bytes of one worker's message; an upper bound if messages vary in length."""
        return size_in_bytes(self.emits(get_template(like)))

    def load(self, like: Tensor) -> Load:
        """Return the size of the messages of a sparse collective, for updates like this one."""
        return estimate_load(self.codec, self.encoded_entries(like))

    @cached_property
    def properties(self) -> MessageProperties:
        """The properties of the messages."""
        encoded = self.codec.wire(MessageProperties())
        if self.privacy is None:
            return encoded
        return self.privacy.wire(encoded)

    @cached_property
    def uses_all_reduce(self) -> bool:
        """Whether messages are summed before they are decoded."""
        return self.properties.summable and self.properties.aligned and not self.needs_individual_updates

    @cached_property
    def runs_own_collective(self) -> bool:
        """Whether the codec has collectives of its own."""
        return isinstance(self.codec, CollectiveCodec)

    @cached_property
    def needs_individual_updates(self) -> bool:
        """Whether the aggregation needs each worker's update, and not only their sum."""
        return required_visibility(self.aggregator) != Visibility.AGGREGATE_ONLY or self.injects_at_aggregation

    @cached_property
    def injects_at_aggregation(self) -> bool:
        """Whether forged updates are injected at aggregation, instead of being sent."""
        encoded = not isinstance(self.codec, Identity)
        return self.adversary is not None and self.adversary.injects_at_aggregation(encoded)

    @cached_property
    def combines_entries(self) -> bool:
        """Whether messages are sparse (values and indices) and only their sum is needed.

        In that case, a sparse collective applies.
        """
        return sends_entries(self.codec) and not self.needs_individual_updates

    @property
    def is_default(self) -> bool:
        """Whether it is the plain mean by the backend's all-reduce, which any other way to the mean may replace."""
        is_plain = isinstance(self.codec, Identity) and is_mean(self.aggregator)
        return is_plain and self.collective is backend and self.adversary is None

    @property
    def has_error_feedback(self) -> bool:
        """Whether the residual of a message is added to the next update."""
        return keeps_residual(self.codec)

    @cached_property
    def _is_stateful(self) -> bool:
        """Whether the aggregator starts from its last result, which is then part of the state."""
        return "last" in runtime_arguments(self.aggregator)


def _with_global_rank(node: Node, at: StepContext) -> StepContext:
    """Return the step context with a group member's global rank, for error messages."""
    if isinstance(node, GroupNode):
        return at._replace(rank=node.ranks[node.rank])
    return at


def _get_weight(weights: Weights, rank: int, size: int) -> float:
    """Return the weight of one of `size` workers."""
    if weights is None:
        return 1 / size
    return weights[rank]


def _make_message(head: Tensor, side: Side, like: Message) -> Message:
    """Join a codec's tensors into a message, which is ragged if its template is."""
    if isinstance(like, Ragged):
        return Ragged((head, *side))
    return (head, *side)


def require_compatible(exchange: Exchange) -> None:
    """Raise `Incompatible` if an exchange's codec, aggregator and collectives can't work together."""
    codec = exchange.codec
    if required_visibility(exchange.aggregator) == Visibility.AGGREGATE_ONLY:
        who = "an attacker that knows all updates"
        hint = 'knowledge = "own" in [adversary]'
    else:
        who = aggregator_name(exchange.aggregator)
        hint = 'name = "mean" in [aggregator]'
    needed = Visibility.AGGREGATE_ONLY
    if exchange.needs_individual_updates:
        needed = Visibility.INDIVIDUAL
    hidden_by = "secure aggregation"
    if exchange.privacy is None:
        hidden_by = str(codec)
    require(
        exchange.properties.opens >= needed,
        f"{who} needs each worker's update, but {hidden_by} reveals only their sum",
        hint,
    )
    require(
        exchange.collective is backend or exchange.uses_all_reduce,
        f"the collective `{aggregator_name(exchange.collective)}` has nothing to sum: messages are gathered and"
        " decoded",
        "leave out [collective]",
    )
    require(
        exchange.uses_all_reduce or not exchange.runs_own_collective,
        f"{codec} sums updates while they are sent, but {who} needs each worker's update",
        'name = "mean" in [aggregator], or another codec',
    )
    if exchange.sparse_collective is gather:
        return
    name = aggregator_name(exchange.sparse_collective)
    without = "leave out [sparse_collective]"
    sums_blocks = _sums_blocks(exchange.sparse_collective)
    require(
        not sums_blocks or find_quantizer(codec, 1) is not None,
        f"the sparse collective `{name}` sums the blocks of a single quantiser, but the codec is {codec}",
        f'{without}, or use the codecs "error_feedback" and "int4"',
    )
    require(
        sums_blocks or sends_entries(codec),
        f"the sparse collective `{name}` sums selected entries, but {codec} begins with no sparsifier",
        f'{without}, or put e.g. [[codec]] name = "top_k" first; `reduce_scatter` sums quantised messages',
    )
    require(
        not exchange.needs_individual_updates,
        f"the sparse collective `{name}` returns a sum, but {who} needs each worker's update",
        without,
    )
    require(
        exchange.has_error_feedback or not sums_blocks,
        f"the sparse collective `{name}` rounds the sum, and needs error feedback to keep the rest",
        f'put [[codec]] name = "error_feedback" first, or {without}',
    )
    require(
        exchange.has_error_feedback or not is_lossy(exchange.sparse_collective),
        f"the sparse collective `{name}` drops entries from the sum, which would be lost without error feedback",
        'put [[codec]] name = "error_feedback" first, or name = "ring" in [sparse_collective]',
    )


def require_finite(update: Tensor, at: StepContext, what: str, layout: Layout | None) -> None:
    """Raise an error if an update (d,) contains NaN or infinity; costs one read pass.

    Args:
        what: the end of the error message, e.g. "top_k can't encode".
        layout: the parameter layout of the update, if known.

    Raises:
        RunError: naming step, rank and parameter.
    """
    if torch.isfinite(torch.dot(update, update)):
        return
    wrong = (~torch.isfinite(update)).nonzero()
    if not len(wrong):
        return
    place = int(wrong[0])
    name = ""
    if layout is not None:
        for parameter, shape, offset in layout.places:
            if offset <= place < offset + shape.numel():
                name = f" of `{parameter}`"
    raise _RunDiverged(
        f"step {at.step + 1}, rank {at.rank}: entry {place}{name} of the update is {float(update[place])}, which {what}"
    )
