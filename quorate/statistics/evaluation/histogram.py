"""The AUC from histograms of the predicted probabilities of events and non-events.

Pairs of an event and a non-event in one bin count as ties, so they bound the error of the AUC. A first histogram has a
fixed grid. Further ones divide only bins with many such pairs, until the bound is below `TOLERANCE`.

Sources: DeLong, DeLong and Clarke-Pearson, "Comparing the areas under two or more correlated ROC curves", Biometrics
1988; Obuchowski, "Nonparametric analysis of clustered ROC curve data", Biometrics 1997.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from scipy import special

from quorate.core.auc import compute_binned_auc
from quorate.statistics.evaluation.intervals import make_interval, make_wilson_interval
from quorate.statistics.results import Estimate
from quorate.tasks.records import Floats, Integers

TOLERANCE = 0.002
"""The largest distance of a pooled AUC from that of the pooled rows."""
MAX_EDGES = 511
"""The number of edges in one query."""
_SMALLEST = float(np.finfo(np.float64).tiny)
_LARGEST = float(np.nextafter(1.0, 0.0))


def make_grid(bins: int) -> Floats:
    """Return edges (bins - 1,) for any probabilities: even on the logit scale in the middle, wider in the tails."""
    edges: Floats = special.expit(2 * np.sinh(np.linspace(-3, 3, bins - 1)))
    return edges


def find_bins(predicted: Floats, edges: Floats) -> Integers:
    """Return the bin (n,) of each prediction. A bin includes its lower edge."""
    return np.searchsorted(np.sort(edges), predicted, side="right")


def count_by_class(target: Floats, predicted: Floats, edges: Floats) -> Floats:
    """Return the numbers (2, len(edges) + 1) of non-events and events in each bin, given targets (n,) of 0 and 1."""
    bins = find_bins(predicted, edges)
    return np.stack([np.bincount(bins, each, len(edges) + 1) for each in (1 - target, target)]).astype(np.float64)


def compute_influences(counts: Floats) -> Floats:
    """Return the influence (2, bins) of a row of each class and bin. Their squares add up to DeLong's variance."""
    totals = counts.sum(axis=1, keepdims=True)
    if totals.min() < 2:
        return np.zeros_like(counts)
    below = (counts.cumsum(axis=1) - counts / 2) / totals
    auc = compute_binned_auc(counts)
    influences: Floats = (np.stack([1 - below[1], below[0]]) - auc) / np.sqrt(totals * (totals - 1))
    return influences


def rank_rows(target: Floats, predicted: Floats) -> tuple[float, Floats]:
    """Return the exact AUC of rows, and the influence (n,) of each."""
    edges = np.unique(predicted)
    counts = count_by_class(target, predicted, edges)
    return compute_binned_auc(counts), compute_influences(counts)[target.astype(np.int64), find_bins(predicted, edges)]


def make_auc_interval(auc: float, std_error: float, people: float) -> Estimate | None:
    """Return the interval of an AUC or a concordance on the logit scale.

    Args:
        people: The number of people in the smaller class. If the ranking is perfect, the variance is estimated as 0,
            and the interval is Wilson's for this number of independent pairs.
    """
    if auc in (0.0, 1.0) and people > 0:
        return make_wilson_interval(auc, people)
    return make_interval(auc, std_error, people, "logit")


def sum_bins(target: Floats, predicted: Floats, edges: Floats) -> Floats:
    """Return a site's part (4, len(edges) + 1) of a `Histogram`.

    Below the counts are the sums of a short hash of the predictions and of its square. The hash has no variance in a
    bin whose predictions are all equal, which therefore need not be divided.
    """
    hashes = (((predicted + 0.0).view(np.uint64) * np.uint64(0x9E3779B97F4A7C15)) >> np.uint64(52)).astype(np.float64)
    bins = find_bins(predicted, edges)
    sums = [np.bincount(bins, each, len(edges) + 1) for each in (hashes, hashes**2)]
    return np.vstack([count_by_class(target, predicted, edges), *sums])


class Histogram(NamedTuple):
    """The pooled histogram of all queries so far.

    Args:
        edges: The ascending edges (bins - 1,).
        sums: The total (4, bins) of `sum_bins`.
    """

    edges: Floats
    sums: Floats

    @staticmethod
    def make_first_edges(threshold: float) -> Floats:
        """Return the edges of the first query, which set probabilities of exactly 0 and 1 apart."""
        return np.unique([_SMALLEST, *make_grid(60), 1.0, threshold])

    @property
    def counts(self) -> Floats:
        """The numbers (2, bins) of non-events and events."""
        return self.sums[:2]

    def merge(self, other: Histogram) -> Histogram:
        """Return the histogram with the edges of both, which must be of the same rows."""
        edges, first = np.unique(np.concatenate([self.edges, other.edges]), return_index=True)
        below = np.hstack([each.sums.cumsum(axis=1)[:, :-1] for each in (self, other)])[:, first]
        return Histogram(edges, np.diff(below, prepend=0, append=self.sums.sum(axis=1, keepdims=True)).clip(0))

    def bound_errors(self) -> Floats:
        """Return the largest error (bins,) of the AUC that each bin can cause."""
        negatives, positives, hashes, squares = self.sums
        mean = np.rint(hashes / np.maximum(negatives + positives, 1))
        is_tied = (mean * (negatives + positives) == hashes) & (mean * hashes == squares)
        errors: Floats = np.where(is_tied, 0, negatives * positives) / max(2 * negatives.sum() * positives.sum(), 1)
        return errors

    def find_logit_ranges(self) -> Floats:
        """Return the lower and upper end (2, bins) of each bin on the logit scale, both finite."""
        ends = special.logit(np.concatenate([[0], self.edges, [1]]).clip(_SMALLEST, _LARGEST))
        return np.stack([ends[:-1], ends[1:]])

    def refine(self) -> Floats:
        """Return the edges for the next query; empty if the AUC is within `TOLERANCE`, or no bin can be divided."""
        errors = self.bound_errors()
        if errors.sum() < TOLERANCE:
            return np.empty(0)
        # Dividing a bin into k parts divides its error by about k, so the fewest parts are proportional to the root.
        roots = np.sqrt(errors)
        parts = np.ceil(roots * min(roots.sum() / (0.6 * TOLERANCE), MAX_EDGES / roots.sum())).astype(np.int64)
        lower, upper = self.find_logit_ranges()
        logits = [np.linspace(lower[each], upper[each], parts[each] + 1)[1:-1] for each in np.flatnonzero(parts)]
        return np.setdiff1d(special.expit(np.concatenate(logits)), self.edges)[:MAX_EDGES]
