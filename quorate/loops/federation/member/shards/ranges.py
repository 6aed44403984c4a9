"""Which process holds which entries of the parameters (d,), and how they get to a process that needs a whole slice.

Each process holds consecutive rows of each parameter. Its own vector is its shards one after another, so its entries
of a slice of (d,) are a slice of its own vector, too.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import accumulate

import torch
from torch import Tensor

from quorate.core.flat_views import make_template
from quorate.loops.node.team import Team


class ShardRanges:
    """All processes must create this, and make the same calls of `collect`, `spread` and `sample`.

    Args:
        lengths: The entries of this process's shard of each parameter.
        like: An empty tensor with the vector's dtype, in host memory.
    """

    def __init__(self, team: Team, lengths: Sequence[int], like: Tensor) -> None:
        self._team = team
        self._like = like
        by_rank = team.gather(list(lengths))
        self.lengths: list[int] = [each for parameter in zip(*by_rank, strict=True) for each in parameter]
        """Those of all shards in the order of (d,); shard i belongs to the process i % size."""
        self._starts = list(accumulate(self.lengths, initial=0))
        self._own_starts = list(accumulate(lengths, initial=0))

    def _find_shard(self, entry: int) -> int:
        return bisect_right(self._starts, entry, hi=len(self.lengths)) - 1

    def _count_own_before(self, entry: int) -> int:
        parameter = self._find_shard(entry) // self._team.size
        shard = parameter * self._team.size + self._team.rank
        within = min(max(0, entry - self._starts[shard]), self.lengths[shard])
        return self._own_starts[parameter] + within

    def find_own(self, place: slice) -> slice:
        """Return the slice of this process's vector that has its entries of a slice of (d,)."""
        return slice(self._count_own_before(place.start), self._count_own_before(place.stop))

    def _count_own(self, place: slice) -> int:
        own = self.find_own(place)
        return int(own.stop - own.start)

    def _split_by_holder(self, values: Tensor, place: slice) -> list[list[Tensor]]:
        """Return for each process the views of a slice's values (n,) that it holds."""
        views: list[list[Tensor]] = [[] for _ in range(self._team.size)]
        for shard in range(self._find_shard(place.start), self._find_shard(place.stop - 1) + 1):
            start = max(self._starts[shard], place.start)
            stop = min(self._starts[shard + 1], place.stop)
            if start < stop:
                views[shard % self._team.size].append(values[start - place.start : stop - place.start])
        return views

    def _make_messages(self, tensors: Mapping[int, Tensor]) -> list[tuple[Tensor, ...]]:
        return [(tensors[rank],) if rank in tensors else () for rank in range(self._team.size)]

    def collect(self, places: Mapping[int, slice], own: Tensor) -> Tensor:
        """Return the values (n,) of this process's slice; they are empty if it has none.

        Args:
            places: Consecutive slices of (d,), each after the rank of the process that needs it.
            own: This process's entries of all these slices.
        """
        parts = own.split([self._count_own(each) for each in places.values()])
        place = places.get(self._team.rank, slice(0, 0))
        values = self._like.new_empty(place.stop - place.start)
        views = self._split_by_holder(values, place)
        leaving = self._make_messages(dict(zip(places, parts, strict=True)))
        lengths = [[len(view) for view in each] for each in views]
        like = [(make_template(sum(each), values.dtype, values.device),) for each in lengths]
        for rank, message in enumerate(self._team.node.all_to_all(leaving, like).wait()):
            if views[rank]:
                for view, part in zip(views[rank], message[0].split(lengths[rank]), strict=True):
                    view.copy_(part)
        return values

    def spread(self, places: Mapping[int, slice], values: Tensor) -> Tensor:
        """Invert `collect`; the result has new memory."""
        views = self._split_by_holder(values, places.get(self._team.rank, slice(0, 0)))
        counts = {rank: self._count_own(each) for rank, each in places.items()}
        like = {rank: make_template(count, self._like.dtype, self._like.device) for rank, count in counts.items()}
        arrived = self._team.node.all_to_all(list(map(tuple, views)), self._make_messages(like)).wait()
        return torch.cat([self._like, *(part for rank in places for part in arrived[rank])])

    def sample(self, own: Tensor, stride: int, stop: int) -> Tensor:
        """Return the entries `[:stop:stride]` of (d,) on the first process, given this process's vector."""
        team = self._team
        entries = torch.arange(0, stop, stride, device="cpu")
        starts = torch.tensor(self._starts[:-1], device="cpu")
        shards = torch.searchsorted(starts, entries, right=True) - 1
        holders = shards % team.size
        places = torch.tensor(self._own_starts, device="cpu")[shards // team.size] + entries - starts[shards]
        leaving = self._make_messages({0: own[places[holders == team.rank]]})
        if not team.is_first:
            team.node.all_to_all(leaving, self._make_messages({})).wait()
            return self._like
        values = self._like.new_empty(len(entries))
        like = [(values[holders == rank],) for rank in range(team.size)]
        for rank, (part,) in enumerate(team.node.all_to_all(leaving, like).wait()):
            values[holders == rank] = part
        return values
