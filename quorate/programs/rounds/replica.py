"""A worker's two models, its own and the common one, under the rule of `streaming_sgd` or of `diloco`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Protocol

import torch
from torch import Tensor

from quorate.core.flat_views import FlatView, add_to_slice, move_state, read_slice, write_slice
from quorate.core.messages import Message
from quorate.core.prng import StepContext
from quorate.core.trees import leaves
from quorate.exchange.codecs import State
from quorate.exchange.codecs.common.properties import keeps_residual
from quorate.exchange.encoding.cpu_kernels import allocate_apart
from quorate.exchange.value_checks import skip_value_checks
from quorate.programs.local_steps.change_buckets import ChangeBucket, CompiledBucket, require_own_memory
from quorate.programs.local_steps.fragments import Fragment
from quorate.programs.local_steps.merges import Blend
from quorate.programs.local_steps.remainders import restore_rounding, view_unrounded
from quorate.programs.local_steps.worker import divide
from quorate.programs.rounds.coding import HOST, Change, Coding, locate_context
from quorate.programs.rounds.messages import Pace
from quorate.programs.rounds.method import Method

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


class ShardedVector(FlatView):
    """Common parameters (d,) of which each of a worker's processes holds only a part."""

    def copy_whole(self) -> Tensor:
        """Return a copy as an ordinary tensor, which may be in a file."""
        raise NotImplementedError

    def make_replica(self, model: OwnModel) -> Replica:
        """Return the replica that has these common parameters."""
        raise NotImplementedError


def copy_common(part: Tensor) -> Tensor:
    """Return a copy of a part of the common model that the host can read."""
    if isinstance(part, ShardedVector):
        return part.copy_whole()
    return part.to("cpu", copy=True)


class Replica(ABC):
    """Encodes a worker's changes, and merges the server's.

    Args:
        common: The common parameters (d,), which are changed in place.
    """

    def __init__(self, model: OwnModel, common: Tensor) -> None:
        self._model = model
        self.common = common
        self.device = HOST
        """Where its buckets work."""
        self._rounding = restore_rounding(model.parameters, {}, common.device)

    @property
    def local(self) -> Tensor:
        """This worker's parameters (d,), with what rounding has taken off their merges."""
        return view_unrounded(self._model.parameters, self._rounding)

    def _move_copies(self) -> None:
        self.common = self.common.to(self.device)
        self._rounding = move_state(self._rounding, self.device)

    @abstractmethod
    def use_gpu(self, offload: bool) -> None:
        """Encode and merge on the model's GPU from now on; `offload`: keep all copies of the model in host memory."""

    @abstractmethod
    def count_copies(self) -> int:
        """Return how many copies of the parameters it keeps."""

    def make_coding(self, method: Method, pace: Pace) -> Coding:
        """Return the buckets of a pace, which all further changes have."""
        return Coding(method, pace, self.device)

    @abstractmethod
    def encode(self, fragment: Fragment, context: StepContext) -> Change:
        """Return this worker's change of a fragment."""

    @abstractmethod
    def merge(self, answer: Change | None, own: Change | None, is_late: bool) -> None:
        """Apply the server's change of a fragment, if it has one.

        Args:
            own: This worker's change, if the server has taken it.
            is_late: Whether the worker has made steps since it sent that change.
        """

    @abstractmethod
    def take_back(self, own: Change, is_late: bool) -> None:
        """Let a change that the server has dropped leave again with the next one."""

    def forget_changes(self) -> None:  # noqa: B027 - a stream has no state besides the models
        """Drop what is left of this worker's changes, before it continues from the common model."""

    def merge_extras(self, extras: dict[str, Tensor]) -> None:
        """Load the running statistics and other buffers of a round."""
        self._model.write_extras(extras)

    def replace_common(self, values: Tensor) -> None:
        """Continue from another common model (d,), with this worker's progress since the last one."""
        for place in divide(0, len(values), -(-len(values) // _PIECE)):
            self.replace_slice(place, values[place].to(self.common.device))

    def replace_slice(self, place: slice, values: Tensor) -> None:
        """Do the same for the values (n,) of a slice."""
        self._shift(place, values - self.common[place])
        self.common[place] = values

    def load_common(self) -> None:
        """Replace this worker's parameters by the common ones."""
        write_slice(self.local, slice(0, len(self.common)), self.common)

    def _shift(self, place: slice, change: Tensor) -> None:
        """Add a change (n,) of the common model to this worker's parameters."""
        add_to_slice(self.local, place, change)


class StreamingReplica(Replica):
    """The rule of `streaming_sgd`: the difference between both models is all that has not been sent."""

    def __init__(self, model: OwnModel, common: Tensor) -> None:
        require_own_memory(model.parameters)
        super().__init__(model, common)

    def use_gpu(self, offload: bool) -> None:
        """Work on the GPU, to which an offloaded common model is copied piece by piece."""
        self.device = self._model.parameters.device
        if not offload:
            self._move_copies()

    def count_copies(self) -> int:
        """Count the common model and the remainder."""
        return 1 + len(self._rounding)

    def encode(self, fragment: Fragment, context: StepContext) -> Change:
        """Return the difference between both models. From a GPU, NaN is sent, which the server leaves out."""
        contexts = [locate_context(context, each) for each in fragment]
        outgoing = fragment.encode(self.local, self.common, contexts)
        return Change(fragment, outgoing.messages, context, outgoing)

    def merge(self, answer: Change | None, own: Change | None, is_late: bool) -> None:
        """Add the answer to both models, and take this worker's change off its own."""
        local = self.local
        if answer is not None and (own is None or _have_same_kernel(answer.fragment, own.fragment)):
            contexts = [context for _, _, context in answer.iterate()]
            answer.fragment.merge_answer(local, self.common, answer.messages, own and own.outgoing, contexts)
        elif own is not None:
            self._merge_decoded(answer, own)

    def _merge_decoded(self, answer: Change | None, own: Change) -> None:
        assert own.outgoing is not None
        for number, (bucket, _, context) in enumerate(own.iterate()):
            with skip_value_checks(True):
                sent = bucket.decode(own.outgoing.kept[number], context)
            if answer is None:
                self._shift(bucket.place, sent.neg_())
            else:
                theirs, message, at = answer.select(number)
                theirs.merge_change(self.local, self.common, theirs.decode(message, at), sent, at)

    def take_back(self, own: Change, is_late: bool) -> None:
        """Do nothing, since a change stays in the worker's model until its merge."""


def _have_same_kernel(first: Fragment, second: Fragment) -> bool:
    return first is second or all(
        isinstance(one, CompiledBucket) and isinstance(other, CompiledBucket) and one.quantizer == other.quantizer
        for one, other in zip(first, second, strict=True)
    )


class DilocoReplica(Replica):
    """The rule of `diloco` and `local_sgd`: changes are outer gradients, and the codec keeps its own residual.

    It works bucket by bucket in memory that it keeps, since new pages cost more time than the arithmetic.
    """

    def __init__(self, model: OwnModel, common: Tensor, method: Method) -> None:
        super().__init__(model, common)
        self._blend = Blend(method.keep) if method.merge == "blend" else None
        self._has_residual = keeps_residual(method.uplink.codec)
        self._codec_states: dict[int, State] = {}  # by a bucket's first entry
        self._sent = allocate_apart(common, 2)
        """The values with which the buckets in transit were sent."""

    def use_gpu(self, offload: bool) -> None:
        """Work wherever the copies are; this must precede the first change."""
        if not offload:
            self.device = self._model.parameters.device
            self._move_copies()
            self._sent = torch.empty_like(self.common)

    def count_copies(self) -> int:
        """Count the common model, the values that were sent, the residual and the remainder."""
        return 2 + self._has_residual + len(self._rounding)

    def encode(self, fragment: Fragment, context: StepContext) -> Change:
        """Return the outer gradient."""
        messages = [self._encode(each, locate_context(context, each)) for each in fragment]
        return Change(fragment, [type(each)(tensor.cpu() for tensor in each) for each in messages], context)

    def _encode(self, bucket: ChangeBucket, context: StepContext) -> Message:
        place = bucket.place
        state = self._codec_states.get(place.start, {})
        message, state = bucket.encode_gradient(self.local, self.common, self._sent, state, context)
        self._codec_states[place.start] = state
        return message

    def merge(self, answer: Change | None, own: Change | None, is_late: bool) -> None:
        """Step the common model; without this worker's change in the answer, the worker keeps all its progress."""
        if answer is None:
            for bucket in () if own is None else own.buckets:
                self._continue_from(bucket.place, self.common[bucket.place], is_late)
            return
        for bucket, message, context in answer.iterate():
            common = self.common[bucket.place]
            if own is None:
                change = bucket.decode(message, context).neg_()
                common.add_(change)
                self._shift(bucket.place, change)
            elif is_late and self._blend is None:
                bucket.follow_step(self.local, self.common, self._sent, message, context)
            else:
                bucket.add(common, [(message, -1.0, context)])
                self._continue_from(bucket.place, common, is_late)

    def take_back(self, own: Change, is_late: bool) -> None:
        """Keep only the part that was sent, if the codec's residual holds the rest, which would count twice."""
        for bucket, message, context in own.iterate():
            if any(leaves(self._codec_states.get(bucket.place.start, {}))):
                self._continue_from(bucket.place, self.common[bucket.place] - bucket.decode(message, context), is_late)

    def forget_changes(self) -> None:
        """Drop the codec's residuals."""
        self._codec_states.clear()

    def _continue_from(self, place: slice, values: Tensor, is_late: bool) -> None:
        """Load read-only values (n,) of a bucket, merged with the worker's progress since it was sent."""
        local = self.local
        sent = self._sent[place]
        if not is_late:
            write_slice(local, place, values)
        elif self._blend is None:  # the rule of `KeepProgress`, in place
            add_to_slice(local, place, torch.sub(values, sent, out=sent))
        else:
            write_slice(local, place, self._blend(values.clone(), read_slice(local, place, sent), 0, place))

    def _shift(self, place: slice, change: Tensor) -> None:
        """Move the values that were sent, too, since a change of the common model is no progress of this worker."""
        super()._shift(place, change)
        self._sent[place] += change


def make_replica(method: Method, model: OwnModel, common: Tensor) -> Replica:
    """Return the replica for a method's rule."""
    if isinstance(common, ShardedVector):
        return common.make_replica(model)
    if method.streams:
        return StreamingReplica(model, common)
    return DilocoReplica(model, common, method)
