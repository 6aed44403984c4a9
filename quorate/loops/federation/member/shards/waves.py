"""A wave is a run of consecutive buckets that different processes encode or decode at the same time.

A codec needs all entries of a bucket, which lie in the shards of several processes. So each bucket has one process as
its coder, which collects the change, or spreads the decoded one. The messages are thus those of an unsharded worker.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from torch import Tensor

from quorate.core.errors import Diverged
from quorate.core.flat_views import add_to_slice, read_slice
from quorate.core.messages import Message
from quorate.core.prng import StepContext
from quorate.core.trees import branch, leaves
from quorate.exchange.codecs import State
from quorate.loops.federation.member.shards.ranges import ShardRanges
from quorate.loops.node.team import Team
from quorate.programs.local_steps.change_buckets import BUCKET, ChangeBucket


class Coder(NamedTuple):
    """The bucket of which a process is the coder, with the context of its message."""

    bucket: ChangeBucket
    context: StepContext


def plan_waves(places: Sequence[slice], coders: int) -> list[dict[int, int]]:
    """Return for each wave the numbers of its buckets, by the ranks of their coders.

    A bucket always gets the same coder, which keeps its codec's residual.
    """
    if not places:
        return []
    first = places[0].start // BUCKET  # so that fragments with few buckets don't all go to the first processes
    waves = [range(start, min(start + coders, len(places))) for start in range(0, len(places), coders)]
    return [{(first + number) % coders: number for number in wave} for wave in waves]


class Wave(ChangeBucket):
    """One bucket of a process's own vector, whose `encode` and `decode` all processes must call together.

    Its message is that of the bucket of which this process is the coder, or empty. The contexts that its methods get
    belong to the process's own vector, and are not used.

    Args:
        places: The slices of (d,) of its buckets, by the ranks of their coders.
        coder: None if this process has no bucket in it.
        like: An empty tensor with the dtype of the common model, in host memory.
    """

    def __init__(
        self, team: Team, ranges: ShardRanges, places: Mapping[int, slice], coder: Coder | None, like: Tensor
    ) -> None:
        self._team = team
        self._ranges = ranges
        self._places = places
        self._coder = coder
        self._like = like
        first, *_ = places.values()
        *_, last = places.values()
        self._name = str(first.start)
        self.place = ranges.find_own(slice(first.start, last.stop))

    def encode(self, local: Tensor, average: Tensor, at: StepContext) -> Message:
        """Return the message of the difference between both models."""
        own = read_slice(local, self.place, self._like.new_empty(self.place.stop - self.place.start))

        def encode(coder: Coder, change: Tensor) -> tuple[Message, State]:
            return coder.bucket.encode_values(change, coder.context), {}

        return self._encode_together(own.sub_(average[self.place]), encode)[0]

    def encode_change(self, change: Tensor, state: State, at: StepContext) -> tuple[Message, State]:
        """Return a message and the next state. Waves without own entries share a place, and so a `state`."""

        def encode(coder: Coder, change: Tensor) -> tuple[Message, State]:
            return coder.bucket.encode_change(change, branch(state, self._name), coder.context)

        message, own_state = self._encode_together(change, encode)
        return message, {**state, self._name: own_state}

    def _encode_together(
        self, own: Tensor, encode: Callable[[Coder, Tensor], tuple[Message, State]]
    ) -> tuple[Message, State]:
        """Let each coder encode its bucket; if one can't, all processes raise `Diverged`."""
        change = self._ranges.collect(self._places, own)
        message: Message = ()
        state: State = {}
        problem = ""
        if self._coder is not None:
            try:
                message, state = encode(self._coder, change)
            except Diverged as error:
                problem = error.problem
        problems, have_states = zip(*self._team.gather([problem, any(leaves(state))]), strict=True)
        if any(problems):
            raise Diverged(max(problems))
        if self._coder is None and any(have_states):  # a replica decodes a dropped change only if it finds a state
            state = {"elsewhere": self._like}
        return message, state

    def decode(self, message: Message, at: StepContext) -> Tensor:
        """Return this process's entries of the change that the coders' messages hold."""
        if self._coder is None:
            return self._ranges.spread(self._places, self._like)
        return self._ranges.spread(self._places, self._coder.bucket.decode(message, self._coder.context))

    def add(self, total: Tensor, terms: Sequence[tuple[Message, float, StepContext]]) -> None:
        """Add messages to this process's entries `total`, each with its weight."""
        for message, weight, at in terms:
            total.add_(self.decode(message, at), alpha=weight)

    def merge_change(self, local: Tensor, average: Tensor, change: Tensor, own: Tensor | None, at: StepContext) -> None:
        """Add a donated change to the average, and that less this worker's part in it to the parameters."""
        average[self.place].add_(change)
        if own is not None:
            change.sub_(own)
        add_to_slice(local, self.place, change)
