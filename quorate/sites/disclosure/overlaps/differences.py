"""Finds combinations of a study's sets with earlier ones that leave only a few people.

A set is a vector with the number of rows of each person. Whoever knows the sums of several sets knows the sum of each
linear combination of them, so the question is whether their span holds a vector with few entries other than 0.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from quorate.sites.disclosure.overlaps.memory import Answer, KnownSet, Memory
from quorate.sites.disclosure.overlaps.sets import CELLS
from quorate.tasks.records import Floats

_MOST_COMBINED = 600  # the latest different sets, whose span is searched; pairs are compared without a limit
_SEARCHES = 3  # choices of pivots
_FIRST_SLOTS = 256  # which tell most pairs of sets apart
_ZERO = 1e-6
_ONLY_EVALUATED = ("all", "test")  # sets with test rows, of which no sum by column leaves


class Sets(NamedTuple):
    """The sets of one answer, with the number of rows (sets, slots) that each has in each slot."""

    answer: Answer
    counts: NDArray[np.int32]


class NearPair(NamedTuple):
    """A set of a new study and one of an earlier study, with the number of people by which they differ."""

    new: KnownSet
    old: KnownSet
    people: int


def find_near_pairs(new: Sets, old: Sets, unknown: Collection[int], min_cell: int) -> Iterator[NearPair]:
    """Yield the pairs of sets that differ by fewer than `min_cell` people.

    Args:
        unknown: The indices of those new sets about which the site has never answered.
    """
    for index in unknown:
        own = new.answer.sets[index]
        counts = new.counts[index]
        may_be_near = (old.counts[:, :_FIRST_SLOTS] != counts[:_FIRST_SLOTS]).sum(axis=1) < min_cell
        for place in np.flatnonzero(may_be_near):
            other = old.answer.sets[place]
            difference = counts - old.counts[place]
            pair = NearPair(own, other, max(1, int(np.count_nonzero(difference))))
            if own.digest == other.digest or pair.people >= min_cell:
                continue
            if min(np.count_nonzero(counts), np.count_nonzero(old.counts[place])) < min_cell:
                continue
            if not _is_within_studies(pair, difference, new, old, min_cell):
                yield pair


def _is_within_studies(pair: NearPair, difference: NDArray[np.int32], new: Sets, old: Sets, min_cell: int) -> bool:
    """Return whether the difference of two categories follows from each study alone, which has its own checks."""
    if pair.new.role not in CELLS and pair.old.role not in CELLS:
        return False
    if any(each.digest == pair.old.digest for each in new.answer.sets):
        return True
    if any(each.digest == pair.new.digest for each in old.answer.sets):
        return True
    small = _select_sparse(np.vstack([new.counts, old.counts]).astype(np.float64), min_cell)
    return bool(difference.any() and _is_in_span(difference[None].astype(np.float64), small).all())


def find_regrouped(new: Sets, old: Sets, unknown: Collection[int]) -> Iterator[str]:
    """Yield the labels of the categories into which two regressions divide the same rows in crossing ways.

    If nurses count as clerks in one and as farmers in the other, the difference gives the nurses' sums, including
    those of the one male nurse. If one division refines the other, its own screening has tested all parts.
    """
    for label in dict.fromkeys(new.answer.sets[index].label for index in unknown):
        own = _select_cells(new, label)
        other = _select_cells(old, label)
        if min(len(own), len(other)) < 2 or not np.array_equal(own.sum(axis=0), other.sum(axis=0)):
            continue
        if not (_is_in_span(own, other).all() or _is_in_span(other, own).all()):
            yield label


def _select_cells(sets: Sets, label: str) -> Floats:
    is_chosen = np.array([each.role == "cell" and each.label == label for each in sets.answer.sets], dtype=bool)
    return np.asarray(sets.counts[is_chosen], dtype=np.float64)


def count_isolated(new: Sets, earlier: Sequence[Answer], memory: Memory, min_cell: int) -> int:
    """Return the size of a group below `min_cell` that only new and earlier sets together isolate; else 0."""
    is_whole = [each.role not in CELLS for each in new.answer.sets]
    # Without categories first, as a person in a category that is small at this site counts as isolated already.
    wholes = _gather_sets(new.answer, earlier, memory, with_cells=False)
    people = _count_newly_isolated(new.counts[is_whole].astype(np.float64), wholes, min_cell)
    if people:
        return people
    everything = _gather_sets(new.answer, earlier, memory, with_cells=True)
    has_sums = [each.role not in _ONLY_EVALUATED for each in new.answer.sets]
    return _count_newly_isolated(new.counts[has_sums].astype(np.float64), everything, min_cell)


def _gather_sets(new: Answer, earlier: Sequence[Answer], memory: Memory, with_cells: bool) -> Floats:
    """Return the latest different sets (sets, slots).

    The categories of other random splits are left out. A few studies' would span everything at a small site, but only
    for somebody who knows each person's categories and place in each split.
    """
    trained_on = {each.digest for each in new.sets if each.role == "train"}
    found = dict[int, Floats]()
    for answer in reversed(earlier):
        is_comparable = not answer.is_split or any(each.digest in trained_on for each in answer.sets)
        skipped = _ONLY_EVALUATED if with_cells else ()
        wanted = {
            each.digest: index
            for index, each in enumerate(answer.sets)
            if each.digest not in found
            and each.role not in skipped
            and (each.role not in CELLS or (with_cells and is_comparable))
        }
        if wanted and len(found) < _MOST_COMBINED:
            counts = memory.read_members(answer).counts
            found |= {digest: counts[index].astype(np.float64) for digest, index in wanted.items()}
    return np.array(list(found.values())).reshape(len(found), memory.slots)


def _count_newly_isolated(new: Floats, old: Floats, min_cell: int) -> int:
    """Return the size of the smallest sparse combination that needs large sets of both `new` and `old`; else 0."""
    if not (len(new) and len(old)):
        return 0
    sparse = _find_sparse(np.vstack([new, old]), min_cell)
    for one, other in ((new, old), (old, new)):
        if len(sparse):
            sparse = sparse[~_is_in_span(sparse, np.vstack([one, _find_sparse(other, min_cell)]))]
    return int(min((np.abs(sparse) > _ZERO).sum(axis=1), default=0))


def _find_sparse(vectors: Floats, min_cell: int) -> Floats:
    """Return combinations of vectors (m, slots) that have fewer than `min_cell` entries.

    They are rows of reduced echelon forms. A combination is such a row if exactly one of its entries is a pivot. So a
    single person is always found, and so are people who are in the same sets; other groups are found in most cases.
    """
    from scipy.linalg import qr

    basis = _find_basis(vectors)
    generator = np.random.default_rng(0)
    found = [_select_sparse(vectors, min_cell)]
    for _ in range(_SEARCHES):
        weights = generator.uniform(0.1, 1, basis.shape[1])
        pivots = qr(basis * weights, mode="r", pivoting=True)[1][: len(basis)]
        found.append(_select_sparse(np.asarray(np.linalg.solve(basis[:, pivots], basis)), min_cell))
    return np.vstack(found)


def _select_sparse(vectors: Floats, min_cell: int) -> Floats:
    """Return the vectors that have fewer than `min_cell` entries other than 0."""
    return np.compress((np.abs(vectors) > _ZERO).sum(axis=1) < min_cell, vectors, axis=0)


def _find_basis(vectors: Floats) -> Floats:
    """Return an orthonormal basis (rank, slots) of the span of vectors."""
    _, values, basis = np.linalg.svd(vectors, full_matrices=False)
    return np.compress(values > _ZERO, basis, axis=0)


def _is_in_span(vectors: Floats, others: Floats) -> NDArray[np.bool_]:
    """Return for each vector whether it is a linear combination of the others."""
    basis = _find_basis(others)
    return np.asarray(np.abs(vectors - vectors @ basis.T @ basis).max(axis=1) < _ZERO)
