"""Metrics that are computed from counts of all parties' held-out rows, and that are no means over rows.

Counts can be added under masks. A metric that ranks the rows needs bins with about equally many of them, at any scale
of the scores. So a validation has *stages*: the first ones count the scores alone, and move the edges of the bins
towards their quantiles, until no bin is crowded. The last one counts what the metric needs. All arithmetic on edges has
integers, so that all parties get the same ones.
"""

from __future__ import annotations

import zlib
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from fractions import Fraction
from itertools import accumulate, pairwise
from math import isnan, nan, prod
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from quorate.core.auc import compute_binned_auc
from quorate.programs.rounds.messages import Form, InvalidMessage, Mean

BINS = 256
MOST_WORDS = 220_000
"""The limit of a validation's counts, which must fit into the packets of the smallest model."""
_SEARCHES = 9  # stages at most; each one narrows a crowded bin by 8 of a key's 64 bits, and the last one follows
_LEAST_KEY, _KEYS = -(1 << 63), 1 << 64
UNIT = 1 << 20
"""The integer that stands for a probability of 1."""


def to_keys(values: Tensor) -> Tensor:
    """Return integers (n,) that have the order of some numbers (n,)."""
    bits = values.double().abs().view(torch.int64)
    return torch.where(values < 0, -bits, bits)


def _find_bins(keys: Tensor, edges: Tensor) -> Tensor:
    return torch.bucketize(keys.contiguous(), edges, right=True)


def _count_cells(indices: Sequence[Tensor], shape: Sequence[int]) -> Tensor:
    """Return the flat counts of a table, given each row's index along each of its dimensions."""
    flat = torch.zeros_like(indices[0])
    for index, length in zip(indices, shape, strict=True):
        flat = flat * length + index
    return flat.bincount(minlength=prod(shape))


class _Kind(Protocol):
    """One kind of metric. A party's rows are some integer columns (n,)."""

    axes: int
    """The number of its columns whose bins are searched."""

    def list_keys(self, columns: Tensor) -> list[Tensor]:
        """Return the keys whose quantiles are the edges of each axis."""

    def get_shape(self, size: int) -> tuple[int, ...]:
        """Return that of the counts."""

    def count(self, columns: Tensor, edges: Sequence[Tensor], size: int) -> Tensor:
        """Return the flat counts."""

    def finish(self, counts: Tensor) -> tuple[float, list[float]]:
        """Return the metric and its details, given all parties' counts in float64; NaN if it is undefined."""


class _Auc:
    """The columns are labels and scores. The detail is the largest possible error."""

    axes = 1

    def list_keys(self, columns: Tensor) -> list[Tensor]:
        return [columns[1]]

    def get_shape(self, size: int) -> tuple[int, ...]:
        return 2, BINS

    def count(self, columns: Tensor, edges: Sequence[Tensor], size: int) -> Tensor:
        labels, scores = columns
        return _count_cells([labels, _find_bins(scores, edges[0])], self.get_shape(size))

    def finish(self, counts: Tensor) -> tuple[float, list[float]]:
        negatives, positives = counts
        pairs = float(negatives.sum() * positives.sum())
        if not pairs:
            return nan, []
        return compute_binned_auc(counts.numpy()), [float(negatives @ positives) / pairs / 2]


class _CIndex:
    """The columns are events, times and risks. The detail is the largest possible error.

    Source: Harrell et al., "Evaluating the yield of medical tests", JAMA 247(18), 1982.
    """

    axes = 2

    def list_keys(self, columns: Tensor) -> list[Tensor]:
        events, times, risks = columns
        return [times[events == 1], risks]  # two censored rows are never compared

    def get_shape(self, size: int) -> tuple[int, ...]:
        return 2, BINS, BINS // 2  # wide bins of risks cause less error than wide bins of times

    def count(self, columns: Tensor, edges: Sequence[Tensor], size: int) -> Tensor:
        events, times, risks = columns
        indices = [events, _find_bins(times, edges[0]), _find_bins(risks, edges[1]) // 2]
        return _count_cells(indices, self.get_shape(size))

    def finish(self, counts: Tensor) -> tuple[float, list[float]]:
        censored, events = counts
        both = censored + events
        later = both.sum(0) - both.cumsum(0)
        # As with equal times, an event is compared with the censored rows of its own bin, but not with its events.
        partners = later + censored
        pairs = float(events.sum(1) @ partners.sum(1))
        if not pairs:
            return nan, []
        value = float((events * (partners.cumsum(1) - partners / 2)).sum()) / pairs
        # Each pair that shares a bin might be concordant, or discordant.
        in_bin = events.sum(1)
        same_time = float(in_bin @ (censored.sum(1) + (in_bin - 1) / 2))
        most_pairs = float(in_bin @ later.sum(1)) + same_time
        least = float((events * (later.cumsum(1) - later)).sum()) / most_pairs
        most = (float((events * later.cumsum(1)).sum()) + same_time) / most_pairs
        return value, [max(value - least, most - value)]


class _Confusion:
    """The columns are labels and predictions. The metric is the accuracy, and the details are the matrix."""

    axes = 0

    def list_keys(self, columns: Tensor) -> list[Tensor]:
        return []

    def get_shape(self, size: int) -> tuple[int, ...]:
        return size, size

    def count(self, columns: Tensor, edges: Sequence[Tensor], size: int) -> Tensor:
        return _count_cells(list(columns), self.get_shape(size))

    def finish(self, counts: Tensor) -> tuple[float, list[float]]:
        return float(counts.trace() / counts.sum()), counts.flatten().tolist()


class _Calibration:
    """The columns are labels, bins and probabilities. The details are each bin's rows, positives and probabilities.

    Source: Naeini, Cooper and Hauskrecht, "Obtaining well calibrated probabilities using Bayesian binning", AAAI 2015.
    """

    axes = 0

    def list_keys(self, columns: Tensor) -> list[Tensor]:
        return []

    def get_shape(self, size: int) -> tuple[int, ...]:
        return 4, size

    def count(self, columns: Tensor, edges: Sequence[Tensor], size: int) -> Tensor:
        labels, bins, probabilities = columns
        sums = bins.new_zeros(size).index_add_(0, bins, probabilities)
        # A sum in such small units needs two words.
        return torch.cat([_count_cells([labels, bins], (2, size)), sums // UNIT, sums % UNIT])

    def finish(self, counts: Tensor) -> tuple[float, list[float]]:
        negatives, positives, wholes, parts = counts
        rows = negatives + positives
        expected = wholes + parts / UNIT
        return float((positives - expected).abs().sum() / rows.sum()), torch.cat([rows, positives, expected]).tolist()


KINDS: Mapping[str, _Kind] = {
    "auc": _Auc(),
    "c_index": _CIndex(),
    "confusion": _Confusion(),
    "calibration": _Calibration(),
}


class Rows(NamedTuple):
    """A party's rows for one metric.

    Args:
        columns: Integers (m, n) in host memory.
        has_nan: Whether a prediction is NaN, which leaves the metric without a value.
    """

    form: Form
    columns: Tensor
    has_nan: bool = False


def find_last_stage(forms: Sequence[Form]) -> int:
    """Return the number of the stage that gives the result."""
    return _SEARCHES if any(KINDS[each.kind].axes for each in forms) else 0


def _list_lengths(forms: Sequence[Form], stage: int) -> list[int]:
    if stage < find_last_stage(forms):
        return [BINS * KINDS[each.kind].axes for each in forms]
    return [1 + prod(KINDS[each.kind].get_shape(each.size)) for each in forms]


def count_words(forms: Sequence[Form], stage: int) -> int:
    """Return the length of the result of `Binning.count`."""
    return sum(_list_lengths(forms, stage))


class _Axis:
    """The edges of one column's bins, and the numbers of all parties' keys below the edges of all stages."""

    def __init__(self) -> None:
        self.edges = [_LEAST_KEY + number * _KEYS // BINS for number in range(1, BINS)]
        self._below: dict[int, int] = {}

    def is_crowded(self, counts: Sequence[int]) -> bool:
        """Return whether a bin that can be divided has several keys, and more than twice its share of them."""
        most = max(1, 2 * sum(counts) // BINS)
        bounds = pairwise([_LEAST_KEY, *self.edges, _LEAST_KEY + _KEYS])
        return any(count > most and upper - lower > 1 for count, (lower, upper) in zip(counts, bounds, strict=True))

    def follow(self, counts: Sequence[int]) -> None:
        """Move the edges to the quantiles, as if the keys were evenly spread between all edges that have been tried."""
        total = sum(counts)
        if not total:
            return
        found = dict(zip([_LEAST_KEY, *self.edges, _LEAST_KEY + _KEYS], accumulate(counts, initial=0), strict=True))
        self._below = dict(sorted((self._below | found).items()))
        if any(first > second for first, second in pairwise(self._below.values())):  # a party has left meanwhile
            self._below = found
        keys = list(self._below)
        below = [BINS * each for each in self._below.values()]
        for number in range(1, BINS):
            wanted = number * total
            at = bisect_right(below, wanted) - 1
            share = Fraction(wanted - below[at], below[at + 1] - below[at])
            if wanted - total <= below[at]:  # the first edge in an interval parts its keys from all lower ones
                share = Fraction(0)
            # Rounding gives a frequent value an edge on each side.
            edge = keys[at] + round(share * (keys[at + 1] - keys[at]))
            self.edges[number - 1] = min(edge, _LEAST_KEY + _KEYS - 1)


class Binning:
    """One party's stages of a validation."""

    def __init__(self, rows: Sequence[Rows]) -> None:
        self._rows = rows
        self.forms = tuple(each.form for each in rows)
        self.stage = 0
        self._axes = [[_Axis() for _ in range(KINDS[each.kind].axes)] for each in self.forms]

    @property
    def is_last(self) -> bool:
        """Whether the sum of the present counts gives the result."""
        return self.stage == find_last_stage(self.forms)

    def compute_checksum(self) -> int:
        """Return a number that parties with different edges don't share; 0 in the first stage."""
        edges = [axis.edges for axes in self._axes for axis in axes]
        return zlib.crc32(str(edges).encode()) if self.stage else 0

    def count(self) -> Tensor:
        """Return this party's counts (k,) of the present stage, which can be added to those of the others."""
        counts = [torch.zeros(0, dtype=torch.int64, device="cpu")]
        for rows, axes in zip(self._rows, self._axes, strict=True):
            kind = KINDS[rows.form.kind]
            edges = [rows.columns.new_tensor(axis.edges) for axis in axes]
            if self.is_last:
                counts += [rows.columns.new_tensor([rows.has_nan]), kind.count(rows.columns, edges, rows.form.size)]
                continue
            for keys, its_edges in zip(kind.list_keys(rows.columns), edges, strict=True):
                counts.append(_find_bins(keys, its_edges).bincount(minlength=BINS))
        return torch.cat(counts)

    def follow(self, total: Tensor) -> None:
        """Go on to the next stage, given the sum of all parties' counts, or raise `InvalidMessage`."""
        if self.is_last or total.min() < 0:
            raise InvalidMessage("counts that no parties can have")
        axes = [axis for each in self._axes for axis in each]
        is_crowded = False
        for axis, counts in zip(axes, total.view(-1, BINS).tolist(), strict=True):
            is_crowded |= axis.is_crowded(counts)
            axis.follow(counts)
        self.stage = self.stage + 1 if is_crowded else _SEARCHES

    def run(self, add_up: Callable[[Tensor], Tensor], rows: int, parties: int) -> dict[str, Mean]:
        """Make all stages with a function that returns the sum of all parties' counts, and return the metrics."""
        if not self.forms:
            return {}
        while not self.is_last:
            self.follow(add_up(self.count()))
        return compute_metrics(self.forms, add_up(self.count()), rows, parties)


def compute_metrics(forms: Sequence[Form], total: Tensor, rows: int, parties: int) -> dict[str, Mean]:
    """Return the metrics by name, given the sum of all parties' last counts, or raise `InvalidMessage`."""
    if (total < 0).any():
        raise InvalidMessage("a negative count")
    metrics = {}
    parts = total.split(_list_lengths(forms, find_last_stage(forms))) if forms else ()
    for form, words in zip(forms, parts, strict=True):
        kind = KINDS[form.kind]
        value, details = kind.finish(words[1:].double().view(kind.get_shape(form.size)))
        metrics[form.name] = Mean(None, 0, parties)
        if not words[0] and not isnan(value):
            metrics[form.name] = Mean(value, rows, parties, details=tuple(details))
    return metrics


def gather_rows(own: Sequence[Rows], gather: Callable[[Any], list[Any]]) -> list[Rows] | None:
    """Return the rows of a party's processes together; None if these have different metrics.

    Args:
        gather: Returns a JSON value of each process.
    """
    gathered = gather([[each.form, each.columns.tolist(), each.has_nan] for each in own])
    if len({tuple(tuple(form) for form, _, _ in each) for each in gathered}) > 1:
        return None
    joined = []
    for rows, parts in zip(own, zip(*gathered, strict=True), strict=True):
        columns = torch.cat([rows.columns.new_tensor(each) for _, each, _ in parts], dim=1)
        joined.append(Rows(rows.form, columns, any(has_nan for _, _, has_nan in parts)))
    return joined
