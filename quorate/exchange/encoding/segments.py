"""An update whose entries are still in several tensors, so that a kernel can read them without a copy."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from torch import Tensor

Segments = Sequence[tuple[int, Tensor]]
"""Flat contiguous tensors, each after its offset in a vector (d,), in ascending order."""


def split_at_blocks(
    segments: Iterable[tuple[int, Tensor]], place: slice, block: int
) -> Iterator[tuple[slice, Tensor | None]]:
    """Divide a slice of (d,) between blocks; yield the parts, each with a view of the segment that holds it, if any."""
    position = place.start
    for offset, memory in segments:
        start = offset + (place.start - offset) % block
        stop = offset + len(memory)
        if stop < place.stop:
            stop -= (stop - place.start) % block
        if start < stop:
            if position < start:
                yield slice(position, start), None
            yield slice(start, stop), memory[start - offset : stop - offset]
            position = stop
    if position < place.stop:
        yield slice(position, place.stop), None


def copy_segments(update: Tensor, segments: Segments, place: slice = slice(None)) -> Tensor:
    """Copy what the segments hold of a slice into the update (d,), and return that slice of it."""
    first, end, _ = place.indices(len(update))
    for offset, memory in segments:
        start = max(first, offset)
        stop = min(end, offset + len(memory))
        if start < stop:
            update[start:stop] = memory[start - offset : stop - offset]
    return update[place]


def read_blocks(update: Tensor, segments: Segments, block: int) -> Iterator[tuple[slice, Tensor]]:
    """Yield all entries in parts of whole blocks; the update (d,) has those that no segment holds."""
    for place, values in split_at_blocks(segments, slice(0, len(update)), block):
        if values is None:
            values = copy_segments(update, segments, place)
        yield place, values
