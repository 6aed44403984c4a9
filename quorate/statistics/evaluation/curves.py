"""Calibration and ROC curves on bins that are large enough to be published."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise

import numpy as np

from quorate.statistics import Disclosure
from quorate.statistics.disclosure.answers.metric_reports import is_small
from quorate.statistics.evaluation.histogram import Histogram, find_bins
from quorate.statistics.evaluation.intervals import Moments, transform
from quorate.statistics.results import CalibrationBin
from quorate.tasks.records import Floats, Integers

CALIBRATION_BINS = 11
"""The largest number of bins of a calibration curve: tenths of the rows, one of which the threshold may divide."""
ROC_BINS = 64
CURVE_SHAPE = (3 * CALIBRATION_BINS + 1,) * 2
_ROWS_PER_BIN = 25  # in small studies, fewer than ten bins are less noisy


def count_groups(rows: float) -> int:
    """Return the initial number of equally sized bins of a calibration curve for `rows` rows."""
    return int(np.clip(rows // _ROWS_PER_BIN, 2, CALIBRATION_BINS - 1))


def merge_bins(cuts: Sequence[int], is_safe: Callable[[int, int], bool]) -> list[int]:
    """Drop inner positions from ascending `cuts` until each remaining range satisfies `is_safe`; the ends are kept."""
    kept = [cuts[0]]
    for cut in cuts[1:-1]:
        if is_safe(kept[-1], cut):
            kept.append(cut)
    while len(kept) > 1 and not is_safe(kept[-1], cuts[-1]):
        kept.pop()
    return [*kept, cuts[-1]]


def choose_cuts(
    histogram: Histogram, threshold: float, limits: Disclosure, rows_per_person: float
) -> tuple[list[int], list[int]]:
    """Return the positions in a histogram that bound the bins of the calibration curve, and of the ROC curve.

    The ROC curve's bins divide those of the calibration curve, and the threshold is an edge of both if sensitivity and
    specificity may be published. So differences between the three reveal no small count either.
    """
    below = np.pad(histogram.counts.cumsum(axis=1), ((0, 0), (1, 0)))
    rows_below, end = below.sum(axis=0), below.shape[1] - 1
    (negatives, positives), rows = below.tolist(), float(rows_below[-1])

    def is_safe(first: int, last: int, share: float = 0.0) -> bool:
        """Return whether a range of bins has enough rows, and no small count of either class, to be published."""
        counts = negatives[last] - negatives[first], positives[last] - positives[first]
        has_rows = sum(counts) >= max(limits.min_people * rows_per_person, share * rows, 1)
        return has_rows and not any(is_small(each, limits.min_cell * rows_per_person) for each in counts)

    middle = int(np.searchsorted(histogram.edges, threshold)) + 1
    cells = np.stack([below[:, middle], below[:, -1] - below[:, middle]])
    is_divided = cells.sum(axis=1).all() and not any(is_small(each, limits.min_cell) for each in cells.flat)
    shares = np.linspace(0, 1, count_groups(rows) + 1)[1:-1]
    quantiles = np.unique(np.abs(rows_below - shares[:, None] * rows).argmin(axis=1)).tolist()
    calibration, roc = [0], [0]
    for first, last in pairwise([0, middle, end] if is_divided else [0, end]):
        calibration += merge_bins([first, *(each for each in quantiles if first < each < last), last], is_safe)[1:]
    share = 1 / (ROC_BINS - CALIBRATION_BINS)
    for first, last in pairwise(calibration):
        roc += merge_bins(range(first, last + 1), lambda first, last: is_safe(first, last, share))[1:]
    return calibration, roc


def trace_roc(counts: Floats) -> tuple[tuple[float, float], ...]:
    """Return the points (1 - specificity, sensitivity) of a histogram (2, bins); none unless it has both classes."""
    above = np.pad(counts[:, ::-1].cumsum(axis=1), ((0, 0), (1, 0)))
    return tuple((float(x), float(y)) for x, y in (above / above[:, -1:]).T) if above[:, -1].all() else ()


def sum_curve(target: Floats, predicted: Floats, person: Integers, edges: Floats) -> Floats:
    """Return the `Moments` of the rows, targets and predictions in each bin of a calibration curve."""
    bins = find_bins(predicted, edges)
    by_person = np.zeros((int(person.max(initial=-1)) + 1, CURVE_SHAPE[0]))
    by_person[:, 0] = 1
    for feature, values in enumerate((np.ones(len(target)), target, predicted), 1):
        np.add.at(by_person, (person, 3 * bins + feature), values)
    return by_person.T @ by_person


def trace_calibration(
    curve: Moments, cuts: Sequence[int], is_binary: bool, center: float = 0.0, scale: float = 1.0
) -> tuple[CalibrationBin, ...]:
    """Return the calibration curve from the total of `sum_curve`.

    Args:
        cuts: The positions at which the published bins begin and end.
        center: The value that was subtracted from targets and predictions.
        scale: The value by which targets and predictions were then divided.
    """
    bins = []
    for first, last in pairwise(cuts):
        moments = curve.combine(*(range(3 * first + feature, 3 * last, 3) for feature in range(3)))
        rows, _, predicted = moments.totals
        if is_binary:
            observed = moments.estimate_share([0], [1])
        else:
            observed = transform(moments.estimate(lambda rows, target, _: target / rows), scale, center)
        if rows > 0.5 and observed is not None:
            bins.append(
                CalibrationBin(rows=round(rows), predicted=center + scale * predicted / rows, observed=observed)
            )
    return tuple(bins)
