"""The parameters of a sharded model as one vector (d,), which a worker's first process reads and writes.

The vector is that of the whole model, so workers may have different numbers of processes, or no shards at all. Each
process holds consecutive rows of each parameter, so its entries of a slice are a slice of its own shards, too.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Any

import torch
from torch import Tensor

from quorate.core._flat_views import FlatView, make_template
from quorate.core.errors import QuorateError
from quorate.core.layout import Layout
from quorate.exchange._named_buckets import bucket_layout
from quorate.loops._node.team import Team
from quorate.loops.script._model_views import ParametersView
from quorate.loops.script._sharding import get_local
from quorate.programs._local_steps.worker import divide

_PIECE = 1 << 21  # entries of a request


class _Request(IntEnum):
    READ = 0
    WRITE = 1
    ADD = 2


class ShardedParameters(FlatView):
    """All processes create this; the others answer the first one while they are in `Team.wait_for_numbers`.

    Args:
        layout: That of the whole parameters.

    Raises:
        QuorateError: If a parameter is not sharded by rows.
    """

    def __init__(self, layout: Layout, parameters: Sequence[Tensor], team: Team) -> None:
        super().__init__(make_template(layout.numel, layout.dtype, torch.device("cpu")))
        shapes = []
        for (name, _, _), parameter in zip(layout.places, parameters, strict=True):
            if not all(each.is_shard(0) for each in parameter.placements):  # type: ignore[attr-defined]
                raise QuorateError(
                    f"`{name}` is not sharded by its rows alone, which a federation needs",
                    "call `fully_shard` without `shard_placement_fn`, with a mesh of one dimension",
                )
            shapes.append((name, get_local(parameter).shape))
        buffers: dict[str, Tensor] = {}
        self.own = ParametersView(bucket_layout(shapes, layout.dtype), parameters, buffers.__getitem__)
        """This process's shards."""
        self.has_narrow_entries = self.own.has_narrow_entries
        self._team = team
        self._ranges: list[list[range]] = []  # for each process, its entries of each parameter
        starts = [offset for _, _, offset in layout.places]
        for lengths in team.gather([shape.numel() for _, shape in shapes]):
            self._ranges.append([range(start, start + each) for start, each in zip(starts, lengths, strict=True)])
            starts = [each.stop for each in self._ranges[-1]]
        team.serve = self._serve

    def _list_parts(self, rank: int, place: slice) -> list[slice]:
        """Return the parts of a slice that a process holds, counted from its start."""
        ends = ((max(each.start, place.start), min(each.stop, place.stop)) for each in self._ranges[rank])
        return [slice(start - place.start, stop - place.start) for start, stop in ends if start < stop]

    def _find_own_place(self, place: slice) -> slice:
        start, stop = (self._count(self._team.rank, slice(0, end)) for end in (place.start, place.stop))
        return slice(start, stop)

    def _count(self, rank: int, place: slice) -> int:
        return sum(each.stop - each.start for each in self._list_parts(rank, place))

    def select_own(self, values: Tensor) -> Tensor:
        """Return the first entry of each of this process's shards, given the vector (d,)."""
        return values[[each.start for each in self._ranges[self._team.rank] if each]]

    def _read_own(self, place: slice) -> Tensor:
        own = self._find_own_place(place)
        return self.own.read(own, self.own.template.new_empty(own.stop - own.start)).cpu()

    def _change_own(self, request: int, place: slice, values: Tensor) -> None:
        change = self.own.write if request == _Request.WRITE else self.own.add_to
        change(self._find_own_place(place), values.to(self.own.device))

    @torch.no_grad()
    def _serve(self, request: int, start: int, stop: int) -> None:
        place = slice(start, stop)
        count = self._count(self._team.rank, place)
        if count and request == _Request.READ:
            self._team.node.send(0, (self._read_own(place),)).wait()
        elif count:
            _, (values,) = self._team.node.recv(0, (self.template.new_empty(count),)).wait()
            self._change_own(request, place, values)

    def _cut(self, place: slice, values: Tensor) -> list[tuple[slice, Tensor]]:
        """Return the pieces of a slice, each with its part of some values."""
        pieces = divide(place.start, place.stop, -(-(place.stop - place.start) // _PIECE) or 1)
        return list(zip(pieces, values.split([each.stop - each.start for each in pieces]), strict=True))

    def read(self, place: slice, out: Tensor, views: dict[str, Any] | None = None) -> Tensor:
        """Copy a slice into `out`, and return `out`."""
        for piece, target in self._cut(place, out):
            self._team.request(_Request.READ, piece.start, piece.stop)
            for rank in range(self._team.size):
                if parts := self._list_parts(rank, piece):
                    values = self._fetch(rank, piece).split([each.stop - each.start for each in parts])
                    for part, each in zip(parts, values, strict=True):
                        target[part] = each
        return out

    def _fetch(self, rank: int, place: slice) -> Tensor:
        if rank == 0:
            return self._read_own(place)
        _, (values,) = self._team.node.recv(rank, (self.template.new_empty(self._count(rank, place)),)).wait()
        return values  # type: ignore[no-any-return]

    def _change(self, request: _Request, place: slice, values: Tensor) -> None:
        for piece, source in self._cut(place, values.to(self.template)):
            self._team.request(request, piece.start, piece.stop)
            for rank in reversed(range(self._team.size)):
                if parts := self._list_parts(rank, piece):
                    joined = torch.cat([source[each] for each in parts])
                    if rank == 0:
                        self._change_own(request, piece, joined)
                    else:
                        self._team.node.send(rank, (joined,)).wait()

    def write(self, place: slice, values: Tensor, views: dict[str, Any] | None = None) -> None:
        """Overwrite a slice."""
        self._change(_Request.WRITE, place, values)

    def add_to(self, place: slice, values: Tensor) -> None:
        """Add values to a slice."""
        self._change(_Request.ADD, place, values)
