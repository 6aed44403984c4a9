"""Exchanges a loop's gradients bucket by bucket, beginning during the backward pass.

Which backward pass ends a step is only predicted. So buckets are first sent on trial: as copies, which leave the
gradients and the codec's state as they are. When the loop reads a gradient, the ranks vote whether all those copies are
still valid. If so, the results replace the gradients. Otherwise, all ranks drop the results and exchange again.

A rank may send on trial while the others do something else, so the buckets have process groups of their own. On a GPU,
a script may wait for all streams, and so for its buckets. Each rank therefore sends all of them before it waits for a
vote, and if possible at the end of its backward pass, as DDP does.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from quorate.core.flat_views import move_state
from quorate.core.group_node import tag_offset
from quorate.core.layout import Layout
from quorate.core.prng import StepContext
from quorate.core.trees import map_tree
from quorate.engines.processes import one_machine
from quorate.engines.processes.coroutines import StartedCoroutine
from quorate.engines.processes.groups import ProcessGroupNode
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.shared_memory import SUMMED
from quorate.exchange.buckets import WINDOW, Buckets
from quorate.exchange.codecs import State
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange, Weights
from quorate.exchange.value_checks import skip_value_checks
from quorate.loops.group.backward_forecast import BackwardForecast
from quorate.loops.group.bucket_queue import BucketQueue
from quorate.loops.group.pair_sums import PairSums
from quorate.loops.step.gradients_view import GradientsView, Marks

_FIRST_SHARE = 0.5  # of the buckets, sent early before the link has been timed
_RESERVE = 1.25  # buckets sent early, relative to those that the link carried during the last backward pass
_CHANNELS: WeakKeyDictionary[ProcessNode, Iterator[int]] = WeakKeyDictionary()


class _Result(NamedTuple):
    aggregate: Tensor
    state: State
    memory: Tensor


class _Vote(NamedTuple):
    """What all ranks know after a vote: whether any has an objection or an overflow, and the most buckets sent."""

    has_objection: bool
    has_overflow: bool
    sent: int


@dataclass
class _Attempt:
    """The arguments and the progress of one attempt to exchange a step's gradients.

    Args:
        copied: The gradients that buckets on trial hold, by their positions.
    """

    state: State
    at: StepContext
    weights: Weights = None
    is_trial: bool = False
    is_outdated: bool = False
    copied: dict[int, Tensor | None] = field(default_factory=dict)


class GradientExchange:
    """The exchanges of one optimizer's gradients.

    Args:
        process: The node of all processes.
        node: The node of the processes that hold the same parameters.
    """

    def __init__(self, gradients: GradientsView, process: ProcessNode, node: Any) -> None:
        self._gradients = gradients
        self._process = process
        self._node = node
        self._forecast = BackwardForecast(gradients.parameters)
        self._exchange: Exchange | None = None
        self._channels: list[ProcessGroupNode] = []
        self._trial: tuple[_Attempt, BucketQueue[_Result]] | None = None
        self._early_share = 1.0  # of the buckets, which may leave before the gradients are read
        if gradients.template.is_cpu:
            self._early_share = _FIRST_SHARE
        self._first_sent = 0.0  # the time at which this step's first bucket left

    def announce(self, exchange: Exchange, state: State, at: StepContext) -> None:
        """Prepare the exchange of the gradients that the loop computes next; all ranks must call this."""
        self.cancel()
        self._gradients.remember_statistics()
        self._use(exchange)
        if self._buckets.channels == self._channels:
            attempt = _Attempt(state, at, is_trial=True)
            self._trial = (attempt, self._make_queue(attempt))

    def _use(self, exchange: Exchange) -> None:
        """Divide the gradients into the buckets of an exchange."""
        if exchange is self._exchange:
            return
        self.cancel()
        self._exchange = exchange
        self._is_encoded = not isinstance(exchange.codec, Identity)
        gradients = self._gradients
        self._buckets = Buckets(self._node, exchange, gradients.template, splits=True, widens=self._is_encoded)
        self._members = [[piece.position for piece in gradients.find_pieces(each)] for each in self._buckets.places]
        self._order = list(reversed(range(len(self._buckets))))
        self._pair: PairSums | None = None
        if not self._buckets.is_split or self._node is not self._process:  # FSDP2 sums gradients on another stream
            return
        # Through shared memory, nothing is sent early: the cores of the backward pass would do the sending, too.
        if not gradients.template.is_cpu or one_machine.in_use() is None:
            # gloo asks for each part of a message, and a second connection fills the pauses.
            while len(self._channels) < (2 if gradients.template.is_cpu else 1):
                self._channels.append(_open_channel(self._process))
            self._buckets.channels = list(self._channels)
            self._buckets.window = max(self._buckets.window, WINDOW + len(self._channels))
        elif self._process.size == 2 and not self._is_encoded and gradients.template.dtype in SUMMED:
            self._pair = PairSums(gradients, self._buckets, self._process)

    def _get_layout(self, number: int) -> Layout:
        layout = self._buckets.exchanges[number].layout
        assert layout is not None
        return layout

    def add_gradient(self, position: int, weights: Weights) -> None:
        """Note that a backward pass has added to a gradient, and send the buckets that seem to be complete."""
        if self._trial is None:
            return
        self._forecast.count(position)
        attempt, queue = self._trial
        if position in attempt.copied:
            attempt.is_outdated = True
        if not queue.sent:
            attempt.weights = weights
            self._first_sent = time.perf_counter()
        if self._forecast.is_reliable and not attempt.is_outdated:
            most = WINDOW + self._early_share * len(self._buckets)
            with torch.no_grad(), skip_value_checks(True):
                queue.send_while(lambda number: queue.sent < most and self._is_complete(number))

    def end_backward(self) -> None:
        """On a GPU, send the buckets that a step's last backward pass has left, such as those of unused layers."""
        if self._trial is None or self._gradients.template.is_cpu:
            return
        attempt, queue = self._trial
        if self._forecast.end_pass() and self._forecast.is_reliable and not attempt.is_outdated:
            with torch.no_grad(), skip_value_checks(True):
                queue.send_while(lambda number: not self._get_layout(number).buffers)

    def _is_complete(self, number: int) -> bool:
        return not self._get_layout(number).buffers and self._forecast.are_complete(self._members[number])

    def note_zeroing(self) -> None:
        """Note that the loop sets a gradient to zero, which a bucket on trial may hold."""
        self._forecast.note_zeroing()
        if self._trial is not None and self._trial[1].sent:
            self._trial[0].is_outdated = True

    async def run(self, exchange: Exchange, state: State, at: StepContext, weights: Weights) -> tuple[Tensor, State]:
        """Replace the gradients by their aggregate, and return them with the codec's new state."""
        self._use(exchange)
        began = time.perf_counter()
        has_sent_early = self._trial is not None and self._trial[1].sent > 0
        flags = None
        if self._is_encoded:  # a codec carries no marks of missing gradients, so flags travel beside its messages
            own = (self._gradients.list_computed(),)
            flags = self._node.all_gather(own, own)
        if self._pair is not None:
            self._pair.run((weights or (0.5, 0.5))[self._node.rank], self._find_marks(weights))
        else:
            state = self._exchange_buckets(exchange, state, at, weights)
        if flags is not None:
            self._gradients.drop_unused([each for (each,) in flags.wait()])
        self._gradients.finish_writing()
        if self._buckets.is_split and self._gradients.template.is_cpu:
            self._gradients.hold_top_of_heap()
        if has_sent_early and self._gradients.template.is_cpu:  # the host's clock does not show a GPU's progress
            # Copies that a slow link can't carry during the backward pass would only take memory.
            self._early_share = _RESERVE * (began - self._first_sent) / (time.perf_counter() - self._first_sent)
        return self._gradients, move_state(state, self._buckets.like.device)

    def _exchange_buckets(self, exchange: Exchange, state: State, at: StepContext, weights: Weights) -> State:
        """Write the aggregate of each bucket into the gradients, and return the codec's new state."""
        attempt = _Attempt(state, at, weights)
        queue = self._make_queue(attempt)
        # One check serves all buckets: none may change the codec's state if another one has overflowed.
        is_checked = self._buckets.is_split and self._is_encoded
        is_scaled = exchange.is_scaled is not None and exchange.is_scaled()
        has_overflow = is_checked and self._gradients.has_overflowed()
        if self._trial is not None:
            accepted, has_overflow = self._end_trial(attempt, has_overflow)
            queue = accepted or queue
        elif is_checked and is_scaled:
            has_overflow = self._vote(False, has_overflow, 0).has_overflow
        if has_overflow and is_scaled:
            self._write_overflow()
        else:
            with skip_value_checks(is_checked and not has_overflow):  # otherwise they name the parameter
                for number, result in queue.finish(self._buckets.window):
                    self._write(number, result.aggregate, self._find_marks(weights))
                    state = self._buckets.store_state(state, number, result.state)
                    self._buckets.release(result.memory)
        return state

    def _end_trial(self, actual: _Attempt, has_overflow: bool) -> tuple[BucketQueue[_Result] | None, bool]:
        """Vote on the buckets on trial; return their queue if it is accepted, and whether a rank has an overflow."""
        assert self._trial is not None
        attempt, queue = self._trial
        self._trial = None
        if not queue.sent:
            attempt.weights = actual.weights
        is_as_announced = (
            attempt.state is actual.state and attempt.at == actual.at and attempt.weights == actual.weights
        )
        are_same = all(self._gradients.get_gradient(position) is each for position, each in attempt.copied.items())
        most = self._buckets.window if self._gradients.template.is_cpu else len(self._buckets)
        with skip_value_checks(True):
            queue.send_while(lambda _: queue.sent < most)  # so that the link works during the vote
        vote = self._vote(attempt.is_outdated or not is_as_announced or not are_same, has_overflow, queue.sent)
        self._forecast.end_step(was_wrong=vote.has_objection and not vote.has_overflow)
        if vote.has_objection or vote.has_overflow:
            self._discard(queue, vote.sent)
            return None, vote.has_overflow
        attempt.is_trial = False
        return queue, False

    def _vote(self, has_objection: bool, has_overflow: bool, sent: int) -> _Vote:
        """Combine the ranks' reports, and order the buckets as the backward passes have completed them."""
        counts = [0] * self._node.size
        counts[self._node.rank] = sent
        completions = [self._find_completion(number) for number in range(len(self._buckets))]
        report = torch.tensor([has_objection, has_overflow, *counts, *completions], dtype=torch.float32, device="cpu")
        objections, overflows, *rest = self._node.all_reduce(report).wait().tolist()
        self._order.sort(key=rest[len(counts) :].__getitem__)
        return _Vote(objections > 0, overflows > 0, int(max(rest[: len(counts)])))

    def _find_completion(self, number: int) -> float:
        if self._get_layout(number).buffers:
            return torch.inf
        return self._forecast.find_completion(self._members[number])

    def _make_queue(self, attempt: _Attempt) -> BucketQueue[_Result]:
        return BucketQueue(self._order, lambda number: StartedCoroutine(self._exchange_bucket(attempt, number)))

    async def _exchange_bucket(self, attempt: _Attempt, number: int) -> _Result:
        """Read, encode and exchange a bucket."""
        buckets = self._buckets
        update = buckets.allocate(number)
        marks = self._find_marks(attempt.weights)
        self._gradients.read_update(buckets.places[number], self._get_layout(number), update, marks)
        if (factor := self._gradients.get_factor()) != 1:
            update[: self._get_layout(number).parameters.numel].mul_(factor)
        state = buckets.load_state(attempt.state, number)
        if attempt.is_trial:
            state = map_tree(Tensor.clone, state)
            for position in self._members[number]:
                if position < len(self._gradients.parameters):
                    attempt.copied.setdefault(position, self._gradients.get_gradient(position))
            if self._is_encoded:  # the vote rejects a trial whose gradients are not finite
                buckets.exchanges[number].encoded_entries(update).nan_to_num_(0.0, 0.0, 0.0)
        aggregate, state = await buckets.exchange(number, update, state, attempt.at, attempt.weights)
        return _Result(aggregate, state, update)

    def _find_marks(self, weights: Weights) -> Marks:
        """Return where the aggregate may have marks of missing gradients."""
        assert self._exchange is not None
        if self._is_encoded:
            return Marks.NOWHERE
        is_plain_sum = self._exchange.uses_all_reduce and self._exchange.adversary is None
        if is_plain_sum and (weights is None or weights[self._node.rank] > 0):
            return Marks.WHERE_MISSING
        return Marks.ANYWHERE

    def _write(self, number: int, aggregate: Tensor, marks: Marks) -> None:
        self._gradients.write_aggregate(self._buckets.places[number], self._get_layout(number), aggregate, marks)

    def _write_overflow(self) -> None:
        """Make all gradients infinite, so that each rank's `GradScaler` skips the step."""
        for number, exchange in enumerate(self._buckets.exchanges):
            aggregate = self._buckets.allocate(number).zero_()
            exchange.encoded_entries(aggregate).fill_(torch.inf)
            self._write(number, aggregate, Marks.NOWHERE)
            self._buckets.release(aggregate)

    def _discard(self, queue: BucketQueue[_Result], count: int) -> None:
        with torch.no_grad(), skip_value_checks(True):
            queue.discard(count)
        self._gradients.drop_dense_copies()

    def cancel(self) -> None:
        """Complete and drop the buckets on trial, of gradients that nobody has read; all ranks must call this."""
        if self._trial is not None:
            _, queue = self._trial
            self._trial = None
            self._discard(queue, self._vote(True, False, queue.sent).sent)

    def close(self) -> None:
        """Close the process groups of the buckets, without any communication."""
        self._trial = None
        for channel in self._channels:
            channel.close()


def _open_channel(process: ProcessNode) -> ProcessGroupNode:
    """Return a new group of all ranks, whose messages match no others; all ranks must call this."""
    number = next(_CHANNELS.setdefault(process, itertools.count(1)))
    ranks = tuple(range(process.size))
    return ProcessGroupNode(process, ranks, tag_offset((*ranks, -number), {}), channel=number)
