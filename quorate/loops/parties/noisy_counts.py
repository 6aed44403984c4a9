"""Held-out metrics from counts that get noise, so that epsilon covers them.

For each metric, a row spreads a weight of at most 1 over a few cells, which depend on no other row. It thus moves the
counts of m metrics by at most sqrt(m) in the L2 norm. A person's rows share one such weight. The number of rows is the
sum of a metric's cells, and has no count of its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf, isnan, nan, prod, sqrt
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.loops.parties.binned import KINDS, UNIT, Rows, to_keys
from quorate.programs.rounds.messages import Form, Mean

_SCORE_EDGES = (-4.0, -3.0, -2.0, -1.0, 0.0, 0.02, 0.05, 0.1, 0.2, 0.35, 0.5, 0.65, 0.8, 0.95, 1.01, 2.0, 3.0)
"""They suit probabilities and logits alike, since a look at the scores would let one row move all the others."""
_SCORE_BINS = len(_SCORE_EDGES) + 1
_TIME_BINS = 8
_MOST_TIES = 0.4  # the largest error of the bins; it is 0.5 if all rows share one
_EMPTY = 3.0  # deviations of a cell's noise, below which a group of cells counts as empty
_FEWEST_ROWS = {"auc": 20.0, "c_index": 160.0}
"""In deviations of a cell's noise. With fewer, a ranking ends far nearer to 0.5 than its stated noise says."""
_TRIALS = 32
_MANY = 1e6  # a factor of the counts, since a C-index takes them for whole numbers


class Counts(NamedTuple):
    """A party's exact counts (k,) in float64."""

    forms: tuple[Form, ...]
    values: Tensor

    @property
    def sensitivity(self) -> float:
        """The most by which a row or a person moves them, in the L2 norm."""
        return sqrt(len(self.forms))


def _get_shape(form: Form) -> tuple[int, ...]:
    """Return that of a metric's cells. The first axis has groups of cells, of which some may be empty."""
    return {
        "mean": (1, 2),  # towards the lower bound, and towards the upper one
        "auc": (_SCORE_BINS, 2),
        "c_index": (_SCORE_BINS, 2, _TIME_BINS),
        "confusion": (1, form.size, form.size),
        "calibration": (form.size, 2, 2),  # the label, and each edge of the bin
    }[form.kind]


def count_words(forms: Sequence[Form]) -> int:
    """Return the length of the counts of some metrics."""
    return sum(prod(_get_shape(each)) for each in forms)


def _find_bins(keys: Tensor, edges: Tensor) -> Tensor:
    return torch.bucketize(keys.contiguous(), to_keys(edges), right=True)


def _spread_rows(rows: Rows) -> list[tuple[tuple[Tensor, ...], Tensor]]:
    """Return indices of cells, each with the shares (n,) of the rows' weights that go there."""
    form = rows.form
    zeros = torch.zeros_like(rows.columns[0])
    whole = torch.ones_like(zeros, dtype=torch.float64)
    score_edges = whole.new_tensor(_SCORE_EDGES)
    match form.kind:
        case "mean":
            upper = (rows.columns[0].double() / UNIT).clamp(0, 1)
            return [((zeros, zeros), 1 - upper), ((zeros, zeros + 1), upper)]
        case "auc":
            labels, scores = rows.columns
            return [((_find_bins(scores, score_edges), labels), whole)]
        case "c_index":
            assert form.bounds is not None
            events, times, risks = rows.columns
            time_edges = torch.linspace(*form.bounds, _TIME_BINS + 1, dtype=torch.float64, device="cpu")[1:-1]
            return [((_find_bins(risks, score_edges), events, _find_bins(times, time_edges)), whole)]
        case "confusion":
            return [((zeros, *rows.columns), whole)]
        case "calibration":
            labels, bins, probabilities = rows.columns
            upper = (probabilities.double() / UNIT * form.size - bins).clamp(0, 1)
            return [((bins, labels, zeros), 1 - upper), ((bins, labels, zeros + 1), upper)]


def count(metrics: Sequence[tuple[Rows, Tensor]]) -> Counts:
    """Return the counts of some metrics, given the weights (n,) of each one's rows."""
    parts = []
    for rows, weights in metrics:
        cells = weights.new_zeros(_get_shape(rows.form))
        for indices, shares in _spread_rows(rows):
            cells.index_put_(indices, weights * shares, accumulate=True)
        parts.append(cells.flatten())
    return Counts(tuple(rows.form for rows, _ in metrics), torch.cat(parts))


def _drop_empty_groups(form: Form, noisy: Tensor, deviation: float) -> Tensor:
    """Return a metric's cells in their shape, without the groups that may have nothing but noise."""
    shape = _get_shape(form)
    if form.kind == "c_index":  # whose groups have so many cells that real ones would be lost
        return noisy.view(shape)
    groups = noisy.view(shape[0], -1)
    return (groups * (groups.sum(1, keepdim=True) > _EMPTY * deviation)).view(shape)


def _project(cells: Tensor) -> Tensor:
    """Return the nearest counts that are not negative, and have the same total in each group.

    Source: Duchi et al., "Efficient projections onto the l1-ball for learning in high dimensions", ICML 2008.
    """
    groups = cells.flatten(1)
    excess = groups.sort(descending=True).values.cumsum(1) - groups.sum(1, keepdim=True)
    level = (excess / torch.arange(1, groups.shape[1] + 1, device="cpu")).amax(1, keepdim=True)
    return (groups - level).clamp(min=0).view_as(cells)


def _estimate(form: Form, noisy: Tensor, deviation: float) -> tuple[float, list[float]]:
    """Return a metric and its details, given its noisy counts; NaN if it is undefined."""
    kept = _drop_empty_groups(form, noisy, deviation)
    if kept.sum() <= _FEWEST_ROWS.get(form.kind, 0.0) * deviation:
        return nan, []
    cells = _project(kept)
    match form.kind:
        case "mean":
            assert form.bounds is not None
            low, high = form.bounds
            share = float(cells[0, 1] / cells.sum())
            return low * (1 - share) + high * share, []
        case "auc" | "c_index":
            value, details = KINDS[form.kind].finish(_MANY * cells.movedim(0, -1))
            # The projection leaves noise in the empty cells, which pulls towards 0.5; negative counts make up for it.
            signed = KINDS[form.kind].finish(_MANY * kept.movedim(0, -1))[0]
            return (min(1.0, max(0.0, signed)) if -0.25 < signed < 1.25 and details else value), details
        case "confusion":
            return KINDS[form.kind].finish(cells[0])
        case "calibration":
            negatives, positives = cells.sum(2).T
            bins = torch.arange(form.size, device="cpu")
            expected = ((negatives + positives) * bins + cells[..., 1].sum(1)) / form.size
            return KINDS[form.kind].finish(torch.stack([negatives, positives, expected, torch.zeros_like(expected)]))


def _measure_noise(form: Form, noisy: Tensor, value: float, deviation: float) -> float:
    """Return the root mean square by which more noise moves a metric (a parametric bootstrap)."""
    draws = torch.Generator().manual_seed(0)  # this noise protects nothing
    cells = _drop_empty_groups(form, noisy, deviation)
    if form.kind != "c_index":  # negative counts would hold a metric at its limit in most trials
        cells = _project(cells)
    cells = cells.flatten()
    trials = cells + deviation * torch.randn(_TRIALS, len(cells), generator=draws, device="cpu")
    values = [_estimate(form, each, deviation)[0] for each in trials]
    squares = [(each - value) ** 2 for each in values if not isnan(each)]
    return sqrt(sum(squares) / len(squares)) if squares else inf


def compute_metrics(
    forms: Sequence[Form], total: Tensor, deviation: float, parties: int
) -> tuple[int, dict[str, Mean]]:
    """Return the estimated number of rows, and the metrics, given all parties' counts and the deviation of each."""
    parts = total.split([count_words([each]) for each in forms])
    rows = max(0, round(float(min(parts, key=len).sum())))  # whose sum has the least noise
    metrics = {}
    for form, noisy in zip(forms, parts, strict=True):
        value, details = _estimate(form, noisy, deviation)
        metrics[form.name] = Mean(None, 0, parties, noise=0.0)
        if isnan(value) or (form.kind in ("auc", "c_index") and details[0] > _MOST_TIES):
            continue
        noise = _measure_noise(form, noisy, value, deviation)
        if noise < inf:
            metrics[form.name] = Mean(value, rows, parties, details=tuple(details), noise=noise)
    return rows, metrics
