"""A worker's two models, its own and the common one, under the rule of `streaming_sgd` or of `diloco`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Protocol

import torch
from torch import Tensor

from quorate.core._flat_views import read_slice, write_slice
from quorate.core.messages import Message
from quorate.core.prng import StepContext
from quorate.core.trees import leaves
from quorate.exchange.codecs import State
from quorate.programs._local_steps.change_buckets import ChangeBucket, CompiledBucket, require_own_memory
from quorate.programs._local_steps.merges import make_merge
from quorate.programs._local_steps.worker import divide
from quorate.programs._rounds.coding import Change, locate_context
from quorate.programs._rounds.method import Method

_PIECE = 1 << 21  # entries that are moved at a time


class OwnModel(Protocol):
    """The model that a worker trains."""

    @property
    def parameters(self) -> Tensor:
        """The trained parameters (d,), or a view of them, which are changed in place."""

    def read_extras(self) -> dict[str, Tensor]:
        """Return flat copies of the running statistics and of the other buffers, in host memory."""

    def write_extras(self, extras: dict[str, Tensor]) -> None:
        """Load the running statistics, the other buffers, or both."""

    def round_values(self, place: slice, values: Tensor) -> Tensor:
        """Return values (n,) for a slice of the parameters, rounded as the model would hold them."""


class Replica(ABC):
    """Encodes a worker's changes, and merges the server's.

    Args:
        common: The common parameters (d,) in host memory, which are changed in place.
    """

    def __init__(self, model: OwnModel, common: Tensor) -> None:
        self._model = model
        self.common = common

    def encode(self, fragment: int, buckets: list[ChangeBucket], context: StepContext) -> Change:
        """Return this worker's change of a fragment."""
        messages = [self._encode(fragment, each, locate_context(context, each)) for each in buckets]
        return Change(buckets, messages, context)

    @abstractmethod
    def _encode(self, fragment: int, bucket: ChangeBucket, context: StepContext) -> Message: ...

    @abstractmethod
    def merge(self, fragment: int, answer: Change | None, own: Change | None, is_late: bool) -> None:
        """Apply the server's change of a fragment, if it has one.

        Args:
            own: This worker's change, if the server has taken it.
            is_late: Whether the worker has made steps since it sent that change.
        """

    @abstractmethod
    def take_back(self, fragment: int, own: Change, is_late: bool) -> None:
        """Let a change that the server has dropped leave again with the next one."""

    def forget_changes(self) -> None:  # noqa: B027 - a stream has no state besides the models
        """Drop what is left of this worker's changes, before it continues from the common model."""

    def replace_common(self, values: Tensor) -> None:
        """Continue from another common model (d,), with this worker's progress since the last one."""
        for place in divide(0, len(values), -(-len(values) // _PIECE)):
            self._shift(place, values[place] - self.common[place])
        self.common.copy_(values)

    def _shift(self, place: slice, change: Tensor) -> None:
        """Add a change (n,) of the common model to this worker's parameters."""
        write_slice(self._model.parameters, place, self._read(place).add_(change))

    def _read(self, place: slice) -> Tensor:
        return read_slice(self._model.parameters, place, torch.empty_like(self.common[place]))


class StreamingReplica(Replica):
    """The rule of `streaming_sgd`: the difference between both models is all that has not been sent."""

    def __init__(self, model: OwnModel, common: Tensor) -> None:
        require_own_memory(model.parameters)
        super().__init__(model, common)

    def _encode(self, fragment: int, bucket: ChangeBucket, context: StepContext) -> Message:
        return bucket.encode(self._model.parameters, self.common, context)

    def merge(self, fragment: int, answer: Change | None, own: Change | None, is_late: bool) -> None:
        """Add the answer to both models, and take this worker's change off its own."""
        local = self._model.parameters
        sent = [] if own is None else list(own.iterate())
        if answer is None:
            for bucket, message, context in sent:
                self._shift(bucket.place, bucket.decode(message, context).neg_())
            return
        for number, (bucket, message, context) in enumerate(answer.iterate()):
            if not sent:
                bucket.merge_change(local, self.common, bucket.decode(message, context), None, context)
                continue
            own_bucket, own_message, own_context = sent[number]
            if _have_same_kernel(bucket, own_bucket):
                bucket.merge_answer(local, self.common, message, own_message, context)
            else:
                own_change = own_bucket.decode(own_message, own_context)
                bucket.merge_change(local, self.common, bucket.decode(message, context), own_change, context)

    def take_back(self, fragment: int, own: Change, is_late: bool) -> None:
        """Do nothing, since a change stays in the worker's model until its merge."""


def _have_same_kernel(first: ChangeBucket, second: ChangeBucket) -> bool:
    return (
        isinstance(first, CompiledBucket) and isinstance(second, CompiledBucket) and first.quantizer == second.quantizer
    )


class DilocoReplica(Replica):
    """The rule of `diloco` and `local_sgd`: changes are outer gradients, and the codec keeps its own residual."""

    def __init__(self, model: OwnModel, common: Tensor, method: Method) -> None:
        super().__init__(model, common)
        self._merge = make_merge(method.merge, method.keep)
        self._codec_states: dict[int, State] = {}
        self._places: dict[int, slice] = {}

    def _encode(self, fragment: int, bucket: ChangeBucket, context: StepContext) -> Message:
        place = bucket.place
        self._places[fragment] = place
        self._merge.remember(fragment, self._model.parameters, place, self.common)
        # The rounding of a model with few bits is no progress.
        change = self._model.round_values(place, self.common[place]) - self._read(place)
        state = self._codec_states.get(fragment, {})
        message, self._codec_states[fragment] = bucket.encode_change(change, state, context)
        return message

    def merge(self, fragment: int, answer: Change | None, own: Change | None, is_late: bool) -> None:
        """Step the common model; without this worker's change in the answer, the worker keeps all its progress."""
        for bucket, message, context in () if answer is None else answer.iterate():
            change = bucket.decode(message, context)
            self.common[bucket.place].sub_(change)
            if own is None:
                self._shift(bucket.place, change.neg_())
        for bucket in () if own is None else own.buckets:
            self._continue_from(self.common[bucket.place].clone(), fragment, is_late)

    def take_back(self, fragment: int, own: Change, is_late: bool) -> None:
        """Keep only the part that was sent, if the codec's residual holds the rest, which would count twice."""
        if any(leaves(self._codec_states.get(fragment, {}))):
            for bucket, message, context in own.iterate():
                self._continue_from(self.common[bucket.place] - bucket.decode(message, context), fragment, is_late)

    def forget_changes(self) -> None:
        """Drop the codec's residuals, and the values that were sent."""
        self._codec_states.clear()
        self._merge.sent.clear()

    def _continue_from(self, values: Tensor, fragment: int, is_late: bool) -> None:
        """Load donated values (n,) of a fragment, merged with the worker's progress since it was sent."""
        place = self._places[fragment]
        if is_late:
            values = self._merge(values, self._read(place), fragment, slice(0, len(values)))
        write_slice(self._model.parameters, place, values)
        self._merge.sent.pop(fragment, None)

    def _shift(self, place: slice, change: Tensor) -> None:
        """Move the values that were sent, too, since a change of the common model is no progress of this worker."""
        super()._shift(place, change)
        for fragment, sent in self._merge.sent.items():
            own = self._places[fragment]
            start, stop = max(own.start, place.start), min(own.stop, place.stop)
            if start < stop:
                sent[start - own.start : stop - own.start] += change[start - place.start : stop - place.start]


def make_replica(method: Method, model: OwnModel, common: Tensor) -> Replica:
    """Return the replica for a method's rule."""
    if method.streams:
        return StreamingReplica(model, common)
    return DilocoReplica(model, common, method)
