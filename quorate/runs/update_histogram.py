"""The histogram of an update's entries over the steps of a run, which tells how well it can be compressed.

At regular intervals, a run writes to `histogram.jsonl` how many entries of each magnitude rank 0's update has, and the
fraction of its energy in the largest ones. The update is taken before any codec, without the error feedback residual.

Keys:
    step: number of steps done.
    entries: d, the size of the update.
    zeros, wrong: numbers of entries that are 0, and that are NaN or infinite; these are in no bin.
    first: the index b of the first bin.
    positive, negative: number of entries in each bin, with 2^(b / 2) <= |x| < 2^((b + 1) / 2).
    mean, sigma, kurtosis: the moments of the finite entries; the kurtosis of a normal distribution is 3.
    top: [k, the fraction of the energy ||x||^2 in the k largest entries], for k / d = 0.001 and 0.01.

Source: Shi, Chu, Cheung and See, "Understanding top-k sparsification in distributed deep learning", 2019 (arXiv
1911.08772): gradients are bell-shaped, so that top-k loses at most (1 - k / d)^2 of their energy, not only 1 - k / d.
"""

from __future__ import annotations

from math import sqrt
from typing import Any, Protocol

import torch
from torch import Tensor

from quorate.core.prng import StepContext

RATIOS = (0.001, 0.01)
"""The k / d for which the energy of the k largest entries is recorded."""

_CHUNK = 1 << 22  # entries that are processed at once, as float64
_OUTERMOST = 2000  # the bins from -2000 to 2000 are sizes from 2^-1000 to 2^1000; these two hold what lies beyond
_BINS = 2 * _OUTERMOST + 1


def describe_distribution(x: Tensor) -> dict[str, Any]:
    """Compute the histogram, moments and top-k energy of an update's elements.

    Args:
        x: (d,), floating; it is only read.

    Returns:
        The keys of a line without its step, see the module. What is not defined, of zeros for instance, is None.

    Takes O(d) time, and memory for |x|.
    """
    finite = torch.isfinite(x)
    wrong = len(x) - int(finite.sum())
    size = (x[finite] if wrong else x).abs()
    largest = float(size.max()) if len(size) else 0.0
    counts = {"entries": len(x), "zeros": int((size == 0).sum()), "wrong": wrong}
    counts |= _count_by_magnitude(x[finite] if wrong else x) | _moments(x[finite] if wrong else x, largest)
    return counts | {"top": [_top_k_energy(size, largest, ratio) for ratio in RATIOS]}


def _count_by_magnitude(x: Tensor) -> dict[str, Any]:
    """Count the positive and the negative elements in logarithmic magnitude bins, each a factor of sqrt(2) wide."""
    counts = torch.zeros(2 * _BINS, dtype=torch.int64, device=x.device)
    for chunk in x.split(_CHUNK):
        chunk = chunk[chunk != 0].double()
        mantissa, exponent = torch.frexp(chunk.abs())
        bins = (2 * exponent.long() - 2 + (mantissa >= sqrt(0.5))).clamp(-_OUTERMOST, _OUTERMOST) + _OUTERMOST
        counts += torch.bincount(bins + _BINS * (chunk < 0), minlength=2 * _BINS)
    positive, negative = counts.view(2, _BINS).cpu()
    held = (positive + negative).nonzero()
    if not len(held):
        return {"first": 0, "positive": [], "negative": []}
    first, last = int(held[0]), int(held[-1])
    return {
        "first": first - _OUTERMOST,
        "positive": positive[first : last + 1].tolist(),
        "negative": negative[first : last + 1].tolist(),
    }


def _moments(x: Tensor, largest: float) -> dict[str, Any]:
    """Return the mean, standard deviation and kurtosis of x, scaled by `largest` internally to avoid overflow."""
    if not largest:
        return {"mean": 0.0 if len(x) else None, "sigma": 0.0 if len(x) else None, "kurtosis": None}
    chunks, n = x.split(_CHUNK), len(x)
    mean = sum(float((chunk.double() / largest).sum()) for chunk in chunks) / n
    second = fourth = 0.0
    for chunk in chunks:
        squares = (chunk.double() / largest - mean).square_()
        second += float(squares.sum()) / n
        fourth += float(squares.square_().sum()) / n
    kurtosis = fourth / second**2 if second > 1e-30 else None
    return {"mean": mean * largest, "sigma": sqrt(second) * largest, "kurtosis": kurtosis}


def _top_k_energy(size: Tensor, largest: float, ratio: float) -> list[Any]:
    """Return [k, fraction of the squared norm in the k largest magnitudes], with k = `ratio` times their number."""
    k = min(len(size), max(1, round(ratio * len(size))))
    if not largest:
        return [k, None]
    whole = sum(float((chunk.double() / largest).square_().sum()) for chunk in size.split(_CHUNK))
    return [k, float((size.topk(k, sorted=False).values.double() / largest).square_().sum()) / whole]


class JsonLines(Protocol):
    """A file of JSON lines, one for a step."""

    @property
    def last(self) -> int:
        """The step of the last line, 0 if there is none."""

    def write(self, line: dict[str, Any]) -> None:
        """Add a line."""

    def close(self) -> None:
        """Close the file."""


class Histograms:
    """Records the distribution of rank 0's updates, one line for each step that is due.

    The first synchronisation at or after each multiple of `interval` steps is due.

    Args:
        lines: the file; None for no recording.
        interval: the number of steps between two histograms; at least 1 if there is a file.
    """

    def __init__(self, lines: JsonLines | None, interval: int) -> None:
        """Prepare to write a histogram of rank 0's update to `lines` every `interval` steps."""
        self._lines, self._interval = lines, interval
        self._last = lines.last if lines is not None else 0
        self._pieces: list[Tensor] = []

    def watch(self, update: Tensor, at: StepContext) -> None:
        """Record an update, or a piece of one, of shape (d,), before its memory is reused."""
        if self._lines is None or at.rank:
            return
        step = at.step + 1
        if step != self._last or not self._pieces:
            self.flush()
            if step // self._interval <= self._last // self._interval:
                return
            self._last = step
        self._pieces.append(update.detach().clone())

    def flush(self) -> None:
        """Write the line of the current step."""
        if self._pieces and self._lines is not None:
            whole, self._pieces = torch.cat(self._pieces), []
            self._lines.write({"step": self._last} | describe_distribution(whole))

    def close(self) -> None:
        """Close the file."""
        if self._lines is not None:
            self._lines.close()
