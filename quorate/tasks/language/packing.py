"""Packs documents of any length into sequences of one length, in which no document attends to another.

A sequence holds one token more than the model's input, since the model predicts each next token. The first token of a
document is stored as -1 - token, so that one tensor (n, length + 1) also says where documents begin.

Longer documents are split, shorter ones stay whole: each goes where it leaves the least space, the longest first.
Source: Ding et al., "Fewer truncations improve language modeling", ICML 2024, section 3.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, insort
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from quorate.tasks.language.corpus import Corpus, Spans
from quorate.tasks.people.origins import NOBODY

AT_ONCE = 1 << 19
"""The number of tokens that are widened to int64 at a time when a whole corpus is processed."""


class Packed(NamedTuple):
    """Packed sequences in a compact form; each has at least one token that counts in the loss.

    Args:
        x: (n, length + 1), the tokens, as int16 or int32.
        learnt: (n, length), bool, the loss mask of the next-token predictions.
        owners: (n,), the index of each sequence's owner.
        origins: (n, k), the origins of the documents that contribute to each sequence's loss; None outside a site.
    """

    x: Tensor
    learnt: Tensor
    owners: Tensor
    origins: Tensor | None


def pack(corpus: Corpus, documents: Spans, length: int, end: int, size: int, alone: bool = False) -> Packed:
    """Pack documents of a corpus into fixed-length sequences, never mixing two owners in one sequence.

    Args:
        documents: the documents to pack, each with at least one token.
        end: the padding token.
        size: the vocabulary size.
        alone: whether each document gets its own single sequence, truncated to its beginning.
    """
    _, first, owners = np.unique(documents.owners, return_index=True, return_inverse=True)
    # The last token of a part is the first one of the next, so that each is predicted once.
    counts = np.ones_like(documents.sizes) if alone else np.maximum(1, -((1 - documents.sizes) // length))
    parts, skipped = documents.select(np.arange(len(counts)).repeat(counts)), _concatenated_ranges(counts) * length
    parts = parts._replace(starts=parts.starts + skipped, sizes=np.minimum(parts.sizes - skipped, length + 1))
    ranks = first[owners].repeat(counts)
    parts = parts.select(np.argsort(ranks, kind="stable") if alone else np.lexsort((-parts.sizes, ranks)))
    if alone:
        rows, columns = np.arange(len(counts)), np.zeros_like(counts)
    else:
        rows, columns = _find_best_fit(parts, length + 1)
    return _build_sequences(
        corpus, parts, rows, columns, length, np.array(-1 - end, np.int16 if size <= 1 << 15 else np.int32)
    )


def _concatenated_ranges(counts: np.ndarray) -> np.ndarray:
    """Return the concatenation of `arange(count)` for each of the counts."""
    numbers: np.ndarray = np.arange(counts.sum()) - (counts.cumsum() - counts).repeat(counts)
    return numbers


def _find_best_fit(parts: Spans, width: int) -> tuple[np.ndarray, np.ndarray]:
    """Place parts by best-fit bin packing, and return each one's sequence index and first column.

    The parts must be sorted by owner, and then by decreasing length.
    """
    rows, columns, count, last = array("q"), array("q"), 0, None
    spaces, by_space = list[int](), dict[int, list[int]]()
    for size, owner in zip(map(int, parts.sizes), map(int, parts.owners), strict=True):
        if owner != last:
            spaces, by_space, last = [], {}, owner
        place = bisect_left(spaces, size)
        if place == len(spaces):
            space, row, count = width, count, count + 1
        else:
            space = spaces[place]
            row = by_space[space].pop()
            if not by_space[space]:
                del spaces[place]
        rows.append(row)
        columns.append(width - space)
        if left := space - size:
            if not by_space.setdefault(left, []):
                insort(spaces, left)
            by_space[left].append(row)
    return np.array(rows, dtype=np.int64), np.array(columns, dtype=np.int64)


def _build_sequences(
    corpus: Corpus, parts: Spans, rows: np.ndarray, columns: np.ndarray, length: int, padding: np.ndarray
) -> Packed:
    """Copy the document parts to their assigned rows and columns, and drop sequences that have no loss tokens."""
    count = int(rows.max(initial=-1)) + 1
    x, learnt = np.full((count, length + 1), padding), np.zeros((count, length), dtype=bool)
    is_learnt = np.zeros(len(rows), dtype=bool)
    for some in _slice_evenly(len(rows), length + 1):
        sizes = parts.sizes[some]
        inside, part = _concatenated_ranges(sizes), np.arange(some.start, some.start + len(sizes)).repeat(sizes)
        tokens, flags = corpus.take(parts.starts[part] + inside)
        row, column, flags = rows[part], columns[part] + inside, flags & (inside > 0)
        x[row, column] = np.where(inside > 0, tokens, -1 - tokens)
        learnt[row[flags], column[flags] - 1] = True
        is_learnt[part[flags]] = True
    owners, used = np.zeros(count, dtype=np.int64), learnt.any(axis=1)
    owners[rows] = parts.owners
    found = [x, learnt, owners]
    if (parts.origins != NOBODY).all():
        order = np.flatnonzero(is_learnt)[np.argsort(rows[is_learnt], kind="stable")]
        places = _concatenated_ranges(np.bincount(rows[order]))
        found.append(np.full((count, places.max(initial=0) + 1), NOBODY, dtype=np.int64))
        found[-1][rows[order], places] = parts.origins[order]
    kept = [torch.from_numpy(each if used.all() else each[used]) for each in found]
    return Packed(kept[0], kept[1], kept[2], kept[3] if len(kept) > 3 else None)


def _slice_evenly(count: int, width: int) -> Iterator[slice]:
    """Yield slices over `count` rows of `width` tokens, each covering about `AT_ONCE` tokens."""
    step = max(1, AT_ONCE // width)
    return (slice(start, start + step) for start in range(0, count, step))


def unpack(x: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return the token ids (n, length), the position ids and the attention mask of packed sequences.

    Positions are counted within each document.

    Returns:
        The mask is (n, length, length), true where the token of a row attends to that of a column.
    """
    begins, every = x < 0, torch.arange(x.shape[-1], device=x.device)
    first = torch.where(begins, every, 0).cummax(dim=-1).values
    sees = (first.unsqueeze(-1) == first.unsqueeze(-2)) & (every.unsqueeze(-1) >= every)
    return torch.where(begins, -1 - x, x).long(), every - first, sees
