"""The server's model: it aggregates the changes of a round, and encodes the answer.

The server applies its own changes as the workers decode them. So all hold the same bits, whatever the codec.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.flat_views import load_state, store_state
from quorate.core.messages import Message
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, branch, leaf, map_tree
from quorate.exchange.aggregators import runtime_arguments
from quorate.exchange.aggregators.common.properties import is_mean
from quorate.exchange.codecs.common.quantizer import UniformQuantizer
from quorate.exchange.codecs.error_feedback import find_quantizer
from quorate.programs.local_steps.agreement import measure_agreement
from quorate.programs.local_steps.change_buckets import ChangeBucket
from quorate.programs.rounds.coding import Change, Coding, as_messages, locate_context
from quorate.programs.rounds.messages import BUFFERS, PARAMETERS, STATISTICS, Pace
from quorate.programs.rounds.method import Method
from quorate.programs.rounds.rule import Contribution, Round
from quorate.programs.scaling.measure import Measured

_LARGEST = 1e15  # entry of an update; sums and squares of larger ones may overflow


class Unusable(Exception):
    """No round can use a change; the text follows the name of its worker."""


class _Term(NamedTuple):
    """A worker's change of one bucket."""

    worker: int
    weight: float
    bucket: ChangeBucket
    message: Message
    context: StepContext


class _Part(NamedTuple):
    """The fragment of a bucket, under the rule of `diloco`.

    Args:
        name: That of its states.
        is_scheduled: Whether its period is complete; otherwise it is only averaged.
    """

    name: str
    place: slice
    is_scheduled: bool


class Answer(NamedTuple):
    """What a round has changed.

    Args:
        agreement: By fragment, if the pace needs it.
    """

    fragments: list[int]
    messages: dict[str, Message]
    agreement: dict[int, Measured]


class OuterModel:
    """The model of a run, from a `state` that has at least the branch `model`."""

    def __init__(self, method: Method, state: Tree) -> None:
        self._method = method
        state = map_tree(lambda each: each.to("cpu", copy=True), state)
        self.tensors = {name: leaf(branch(state, "model"), name) for name in method.templates}
        """The flat parts of the common model; the parameters are changed in place."""
        self._outer_states = dict(branch(state, "outer"))  # by fragment, as the next one
        self._codec_states = dict(branch(state, "downlink"))
        self._last_aggregate = leaf(state, "last") if "last" in state else None
        # With the rule of `streaming_sgd`, the common model follows an exact one. Their difference is what the codec
        # has left out, and leaves with the next answer.
        self._exact = leaf(state, "exact") if "exact" in state else None

    def get_state(self) -> Tree:
        """Return all that the server needs after a crash; later rounds change these tensors."""
        state: dict[str, Tensor | Tree] = {
            "model": dict(self.tensors),
            "outer": dict(self._outer_states),
            "downlink": dict(self._codec_states),
        }
        if self._last_aggregate is not None:
            state["last"] = self._last_aggregate
        if self._exact is not None:
            state["exact"] = self._exact
        return state

    def get_lasting_state(self) -> Tree:
        """Return the state that also suits a later model, which has got what the codec had left out of this one."""
        return {name: each for name, each in self.get_state().items() if name in ("outer", "last")}

    def measure(self, change: Change, extras: Mapping[str, Tensor]) -> dict[str, float]:
        """Return the largest magnitude of a change by part, or raise `Unusable`."""
        bounds = [0.0]
        for bucket, message, context in change.iterate():
            found = find_quantizer(bucket.codec, 1)
            if found is not None and isinstance(found[0], UniformQuantizer):  # the scales bound the values
                bounds.append(found[0].most * _find_largest(message[1]))
                continue
            try:
                bounds.append(_find_largest(bucket.decode(message, context)))
            except (QuorateError, LookupError, RuntimeError) as error:
                raise Unusable(f"has sent a change that can't be decoded ({error})") from error
        largest = {PARAMETERS: max(bounds)}
        if STATISTICS in extras:
            largest[STATISTICS] = _find_largest(extras[STATISTICS] - self.tensors[STATISTICS])
        return largest

    def update(self, round: Round, coding: Coding, version: int, pace: Pace) -> Answer:
        """Apply a round to a version of the model."""
        changed = []
        agreement: dict[int, Measured] = {}
        messages: dict[str, Message] = {}
        own_context = self._method.make_context(version, self._method.server)
        for fragment, contributions in round.contributions.items():
            changes = {worker: each.change for worker, each in contributions.items() if each.change is not None}
            if not changes and not round.is_final:
                continue
            answer = Change(coding.get_fragment(fragment, is_up=False, is_final=round.is_final), [], own_context)
            total = round.totals.get(fragment)
            weighted = [(worker, round.weights[worker], each) for worker, each in changes.items()]
            if total is not None:
                weighted = [(self._method.server, sum(each[1] for each in weighted) / total.weight, total.change)]
                if pace.adaptive_rate:
                    agreement[fragment] = total.measured
                self.tensors |= total.extras
                messages |= as_messages(total.extras)
            measures = pace.adaptive_rate and total is None
            pairs = []
            for number, bucket in enumerate(answer.buckets):
                terms = [_Term(worker, weight, *each.select(number)) for worker, weight, each in weighted]
                context = locate_context(own_context, bucket)
                if measures and terms and len({each.bucket for each in terms}) == 1:  # none has ended
                    measured = [(each.message, each.weight, each.context) for each in terms]
                    pairs.append(measure_agreement(terms[0].bucket, measured))
                if self._method.streams:
                    message = self._follow_exact(bucket, terms, pace.stretch, context)
                else:
                    whole = slice(answer.buckets[0].place.start, answer.buckets[-1].place.stop)
                    message = self._step(
                        bucket, terms, _Part(str(fragment), whole, fragment == round.scheduled), context
                    )
                answer.messages.append(message)
            if pairs:
                weights = [round.weights[worker] for worker in changes]
                agreement[fragment] = Measured.add_up(pairs, sum(weights) ** 2 / sum(each**2 for each in weights))
            changed.append(fragment)
            messages |= answer.name_messages(fragment)
            messages |= as_messages(self._update_extras({each: contributions[each] for each in changes}, round.weights))
        return Answer(changed, messages, agreement)

    def _follow_exact(
        self, bucket: ChangeBucket, terms: Sequence[_Term], stretch: float, context: StepContext
    ) -> Message:
        """Apply the rule of `streaming_sgd` to a bucket, and return the message for the workers."""
        parameters = self.tensors[PARAMETERS]
        if self._exact is None:  # not before, when the server also holds the first worker's upload
            self._exact = parameters.clone()
        self._add_aggregate(self._exact[bucket.place], terms, 1 / stretch, context)
        message = bucket.encode(self._exact, parameters, context)
        bucket.add(parameters[bucket.place], [(message, 1.0, context)])
        return message

    def _step(self, bucket: ChangeBucket, terms: Sequence[_Term], part: _Part, context: StepContext) -> Message:
        """Apply the rule of `diloco` to a bucket, and return the message for the workers."""
        fragment = self.tensors[PARAMETERS][part.place]
        values = self.tensors[PARAMETERS][bucket.place]
        within = None  # the bucket's slice of the fragment's states
        if bucket.place != part.place:
            within = slice(bucket.place.start - part.place.start, bucket.place.stop - part.place.start)
        change = torch.zeros_like(values)
        self._add_aggregate(change, terms, 1.0, context)
        optimizer = self._method.outer_optimizer
        if optimizer is not None and part.is_scheduled:
            state = branch(self._outer_states, part.name) or optimizer.init(fragment)
            stepped, new = optimizer.step(values.clone(), change, load_state(state, within, values.dtype, values))
            self._outer_states[part.name] = store_state(state, within, new)
            change = torch.sub(values, stepped, out=stepped)
        state = branch(self._codec_states, part.name)
        if within is not None:
            state = state or bucket.codec.init(fragment)
        message, new = bucket.encode_change(change, load_state(state, within, values.dtype, values), context)
        self._codec_states[part.name] = store_state(state, within, new)
        bucket.add(values, [(message, -1.0, context)])
        return message

    def _add_aggregate(self, total: Tensor, terms: Sequence[_Term], factor: float, context: StepContext) -> None:
        """Add a multiple of the aggregate of the workers' changes of a bucket to `total` (n,)."""
        if not terms:
            return
        missing = max(0, self._method.needed_updates - len(terms))
        aggregator = self._method.build_aggregator(len(terms) + missing)
        if is_mean(aggregator) and self._method.uplink.adversary is None:
            # The last changes of workers that have ended have another codec, and so other buckets.
            for bucket in dict.fromkeys(each.bucket for each in terms):
                own = [each for each in terms if each.bucket is bucket]
                bucket.add(total, [(each.message, factor * each.weight, each.context) for each in own])
            return
        updates = [each.bucket.decode(each.message, each.context) for each in terms]
        updates += [torch.zeros_like(total)] * missing  # of workers that have ended, and have sent all their steps
        workers = [each.worker for each in terms] + [self._method.server] * missing
        place = terms[0].bucket.place
        last = None if self._last_aggregate is None else self._last_aggregate[place]
        exchange = replace(self._method.uplink, aggregator=aggregator, layout=None)
        aggregate = exchange.combine(updates, None, context, workers, last=last)
        total.add_(aggregate, alpha=factor)
        if "last" in runtime_arguments(aggregator):
            if self._last_aggregate is None:
                self._last_aggregate = torch.zeros_like(self.tensors[PARAMETERS])
            self._last_aggregate[place] = aggregate

    def _update_extras(
        self, contributions: Mapping[int, Contribution], weights: Mapping[int, float]
    ) -> dict[str, Tensor]:
        """Replace the running statistics and the other buffers, if a round has any, and return the new values."""
        extras = {}
        senders = {worker: each for worker, each in contributions.items() if STATISTICS in each.extras}
        if senders and not self._method.is_robust:
            # These are values, not changes, so they don't grow with a worker's steps.
            counts = [weights[worker] * max(each.update.speed, 1e-6) for worker, each in senders.items()]
            extras[STATISTICS] = _average([each.extras[STATISTICS] for each in senders.values()], counts)
        elif len(senders) >= self._method.needed_updates:
            extras[STATISTICS] = torch.stack([each.extras[STATISTICS] for each in senders.values()]).median(0).values
        with_buffers = [each for each in contributions.values() if BUFFERS in each.extras]
        if with_buffers and not self._method.is_robust:
            extras[BUFFERS] = with_buffers[0].extras[BUFFERS].clone()
        self.tensors |= extras
        return extras


def _find_largest(tensor: Tensor) -> float:
    bounds = [abs(float(each)) for each in tensor.aminmax()] if tensor.numel() else [0.0]
    if not all(each < _LARGEST for each in bounds):
        raise Unusable("has sent NaN or huge values")
    return max(bounds)


def _average(tensors: Sequence[Tensor], counts: Sequence[float]) -> Tensor:
    stacked = torch.stack(list(tensors))
    return stacked.new_tensor([each / sum(counts) for each in counts]) @ stacked
