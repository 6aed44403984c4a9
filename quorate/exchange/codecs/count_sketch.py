"""Count-sketch: a table of random sums, from which the largest entries of the sum of all updates can be estimated.

Each row of the table sums an update's entries, with random signs, in cells given by a hash function. An all-reduce of
the workers' sketches gives the sketch of the summed update, so it also finds entries that are large only in the sum. An
entry's estimate is the median over the rows; the largest estimates are the result, the rest stays in the sketch.

Source: Charikar, Chen and Farach-Colton, "Finding frequent items in data streams", ICALP 2002, section 3; Rothchild et
al., "FetchSGD: communication-efficient federated learning with sketching", ICML 2020, algorithm 1, without momentum.
Hashes: Dietzfelbinger, "Universal hashing and k-wise independence via integer arithmetic", STACS 1996.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.messages import Message
from quorate.core.node import Node
from quorate.core.prng import Rand, StepContext
from quorate.core.trees import leaf
from quorate.exchange.codecs import CollectiveCodecBase, State
from quorate.exchange.codecs.common.sparsifier import count
from quorate.exchange.collectives import Collective

_CHUNK = 1 << 16  # entries that are hashed at once: they fit into a cache
_WORD = 64  # bits


@dataclass(frozen=True)
class CountSketch(CollectiveCodecBase):
    """Estimate the k largest entries of the sum of all workers' updates from the sum of their sketches.

    The rest of the summed sketch is the residual. Each worker keeps an equal part of it for the next step: a table,
    whatever the length of the update. Only entries larger than the norm of the others divided by sqrt(columns) can be
    found, which single gradients seldom have. An update that is no longer than its sketch is sent uncompressed.

    Args:
        ratio: the fraction of the entries that is sent, k / d.
        rows: number of rows (hash functions) of the sketch.
        cells: the minimum number of columns per entry of the result; rounded up so that the number of columns is a
            power of two.
        error_feedback: whether to add the residual to the next sketch.
    """

    ratio: Annotated[float, Field(gt=0, le=1)] = 0.001
    rows: Literal[1, 3, 5] = 5
    cells: Annotated[float, Field(gt=0)] = 20.0
    error_feedback: bool = True
    encoding_time: ClassVar[tuple[float, float]] = (900e-6, 54e-9)  # seconds per call and per entry

    def shape(self, d: int) -> tuple[int, int]:
        """Return rows and columns of the table for updates of shape (d,)."""
        return self.rows, 1 << max(1, round(self.cells * count(self.ratio, d)) - 1).bit_length()

    def sketches(self, d: int) -> bool:
        """Return whether an update of length d is sketched, i.e. is longer than its sketch would be."""
        rows, columns = self.shape(d)
        return rows * columns < d

    def explain_idle(self, d: int) -> str | None:
        """Return why the codec has no effect on updates of length d; None if it has one."""
        if self.sketches(d):
            return None
        return f"an update of {d:,} entries is no longer than its sketch, and is sent whole; lower `ratio` or `cells`"

    def init(self, like: Tensor) -> State:
        """Return a residual of zeros."""
        if not self.error_feedback or not self.sketches(len(like)):
            return {}
        return {"sketch": like.new_zeros(self.shape(len(like)))}

    def emits(self, like: Tensor) -> Message:
        """Return a tensor like the table."""
        return (like.new_empty(self.shape(len(like))),) if self.sketches(len(like)) else (like,)

    def sketch(self, indices: Tensor | None, values: Tensor, shape: tuple[int, int], rand: Rand) -> Tensor:
        """Compute the count sketch (rows, columns) of a vector's entries.

        Args:
            indices: the positions (k,) of the values, int64; None: 0 .. k - 1.
            rand: the random stream of the hash functions; sketches from the same stream can be added.
        """
        tables = values.new_zeros(shape[0], 2 * shape[1])  # sums of the entries with the sign +, and of those with -
        for table, chunk, cells in _hash_to_cells(indices, tables, len(values), rand):
            table.index_add_(0, cells, values[chunk])
        plus, minus = tables.split(shape[1], dim=1)
        sums: Tensor = plus - minus
        return sums

    def estimate_entries(self, sketch: Tensor, out: Tensor, rand: Rand) -> Tensor:
        """Estimate all d entries of the vector behind a sketch, write them to `out` (d,), and return it."""
        tables, estimates = torch.cat([sketch, -sketch], dim=1), []
        for table, chunk, cells in _hash_to_cells(None, tables, len(out), rand):
            estimates.append(table.index_select(0, cells))
            if len(estimates) == len(tables):
                out[chunk] = _median(estimates)
                estimates = []
        return out

    async def meet(
        self, node: Node, update: Tensor, state: State, at: StepContext, share: float, collective: Collective
    ) -> tuple[Tensor, State]:
        """All-reduce the workers' sketches, and recover the k largest entries of the summed update.

        The estimates use the update's memory; other memory is O(k).
        """
        d, rand = len(update), at.rand.fold("count_sketch")
        if not self.sketches(d):
            return await collective(node, update, share), state
        update, shape = update.contiguous(), self.shape(d)
        own = self.sketch(None, update, shape, rand).mul_(share)
        if self.error_feedback:
            own = leaf(state, "sketch").add_(own)
        total = await collective(node, own.clone().view(-1))
        estimates = self.estimate_entries(total.view(shape), update, rand)
        largest = estimates.abs().topk(count(self.ratio, d), sorted=False).indices
        result = estimates[largest]
        update.zero_()[largest] = result
        if self.error_feedback:
            return update, {"sketch": own.sub_(self.sketch(largest, result, shape, rand), alpha=1 / node.size)}
        return update, state


def _hash_to_cells(
    indices: Tensor | None, tables: Tensor, numel: int, rand: Rand
) -> Iterator[tuple[Tensor, slice, Tensor]]:
    """Yield (sketch row, slice of entries, each entry's cell in that row), for all rows of one chunk at a time.

    The cell is the highest bits of a * index + b modulo 2**64, for random a and b: any two entries' cells are
    independent. `tables` has a power of two of columns, at least 2.
    """
    rows, columns = tables.shape
    factors = torch.randint(-(1 << 63), (1 << 63) - 1, (rows, 2), generator=rand.generator(), device="cpu").tolist()
    shift, mask = _WORD - columns.bit_length() + 1, columns - 1
    within = torch.arange(min(_CHUNK, numel), device=tables.device) if indices is None else indices
    cells = torch.empty_like(within)
    for start in range(0, numel, _CHUNK) if indices is None else (0,):
        length = min(_CHUNK, numel - start) if indices is None else numel
        for table, (a, b) in zip(tables, factors, strict=True):
            offset = (a * start + b + (1 << 63)) % (1 << _WORD) - (1 << 63)
            hashes = torch.mul(within[:length], a, out=cells[:length]).add_(offset)
            yield table, slice(start, start + length), hashes.bitwise_right_shift_(shift).bitwise_and_(mask)


def _median(rows: list[Tensor]) -> Tensor:
    """Return the median of 1, 3 or 5 tensors, entry by entry; comparisons are a hundred times as fast as sorting."""
    if len(rows) == 1:
        return rows[0]
    if len(rows) == 3:
        a, b, c = rows
        return torch.maximum(torch.minimum(a, b), torch.minimum(torch.maximum(a, b), c))
    a, b, c, d, e = rows
    low = torch.maximum(torch.minimum(a, b), torch.minimum(c, d))
    high = torch.minimum(torch.maximum(a, b), torch.maximum(c, d))
    return _median([low, high, e])


EXAMPLES = (CountSketch(0.05, cells=2), CountSketch(0.1, rows=3, cells=1, error_feedback=False), CountSketch())
