"""The processes' shards as the one common model and the one replica with which the first process's averager works."""

from __future__ import annotations

from torch import Tensor

from quorate.core.prng import StepContext
from quorate.loops.federation.member.shards.crc import join_crcs
from quorate.loops.federation.member.shards.shard import Outline, Shard
from quorate.programs.local_steps.fragments import Fragment
from quorate.programs.rounds.coding import Change, Coding
from quorate.programs.rounds.messages import PARAMETERS, Pace
from quorate.programs.rounds.method import Method
from quorate.programs.rounds.replica import OwnModel, Replica, ShardedVector


class ShardedCommon(ShardedVector):
    """The common parameters (d,). The other processes must be in `Team.wait_for_numbers` while it is used."""

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard.method.templates[PARAMETERS])
        self._shard = shard

    def sample(self, stride: int, stop: int) -> Tensor:
        """Return a copy of the entries `[:stop:stride]`."""
        sample: Tensor = self._shard.run_on_all(self._shard.sample, stride, stop)
        return sample

    def extend_crc(self, crc: int) -> int:
        """Join the CRCs that the processes compute of their shards."""
        shard = self._shard
        for each, length in zip(shard.run_on_all(shard.list_crcs), shard.ranges.lengths, strict=True):
            crc = join_crcs(crc, each, length * self.template.element_size())
        return crc

    def copy_whole(self) -> Tensor:
        """Return a copy in a temporary file, unless it is small."""
        shard = self._shard
        out = shard.spool.allocate(self.template.nbytes).view(self.template.dtype)
        shard.run_on_all(shard.read_common, out=out)
        return out

    def make_replica(self, model: OwnModel) -> Replica:
        """Return the replica that passes each call on to all processes."""
        return _ShardedReplica(model, self, self._shard)


class _ShardedReplica(Replica):
    """Its changes have the messages of all buckets, as those of an unsharded worker do."""

    def __init__(self, model: OwnModel, common: ShardedCommon, shard: Shard) -> None:
        super().__init__(model, common)
        self._shard = shard

    def use_gpu(self, offload: bool) -> None:
        pass  # the shards' copies stay in host memory

    def count_copies(self) -> int:
        return self._shard.replica.count_copies()

    def make_coding(self, method: Method, pace: Pace) -> Coding:
        self._shard.run_on_all(self._shard.begin_pace, pace.model_dump(mode="json"))
        return self._shard.coding

    def _outline(self, fragment: Fragment, context: StepContext) -> Outline:
        ends = [each.place.start for each in fragment.buckets[:1]] + [each.place.stop for each in fragment]
        # Only this process has the terms of masks, and an answer must have the same waves as the change in it.
        name = None if self._shard.method.summed else self._shard.coding.identify(fragment)
        return Outline(ends, name, context.step, context.rank)

    def encode(self, fragment: Fragment, context: StepContext) -> Change:
        messages = self._shard.run_on_all(self._shard.encode, self._outline(fragment, context), whole=fragment)
        return Change(fragment, messages, context)

    def merge(self, answer: Change | None, own: Change | None, is_late: bool) -> None:
        outlines = [None if each is None else self._outline(each.fragment, each.context) for each in (answer, own)]
        self._shard.run_on_all(self._shard.merge, *outlines, is_late, answer=answer, own=own)

    def take_back(self, own: Change, is_late: bool) -> None:
        self._shard.run_on_all(self._shard.take_back, self._outline(own.fragment, own.context), is_late, own=own)

    def forget_changes(self) -> None:
        self._shard.run_on_all(self._shard.forget_changes)

    def replace_common(self, values: Tensor) -> None:
        self._shard.run_on_all(self._shard.replace_common, values=values)

    def load_common(self) -> None:
        self._shard.run_on_all(self._shard.load_common)
