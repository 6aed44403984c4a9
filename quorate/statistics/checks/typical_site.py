"""Estimates the description of most other sites from sums over all sites, so that a site can judge its own.

The mean of the others would not do: one site in grams would make all sites in kilograms look wrong. Instead, let d be
the differences between the other sites' figures and this site's. If m of them equal D and the rest are 0, then

    m = sum(d)^2 / sum(d^2)    and    D = sum(d^2) / sum(d).

Both follow from the sums of the figures and of their squares. The typical site differs by D if m is a majority.

Other differences can have the same sums, so this is only likely. What is certain follows from Cantelli's inequality: at
least k of n numbers are no smaller than

    mean - sd * sqrt((k - 1) / (n - k + 1)).
"""

from __future__ import annotations

import numpy as np

from quorate.statistics import Arrays, Shapes
from quorate.statistics.disclosure.answers.profiles import Profile
from quorate.tasks.records import Floats

_PEOPLE, _VARYING, _ZEROS, _UNCERTAINTY = map(Profile._fields.index, ("people", "varying", "zeros", "uncertainty"))
_UNIT = Profile._fields.index("unit")
_FLAGS = [Profile._fields.index(name) for name in ("sentinel", "selective", "leak")]
_SIZES = [_PEOPLE, _UNCERTAINTY]  # they only set the tolerance, and are averaged as logarithms
_FIELDS = len(Profile._fields)
_STEP = 0.01  # to which the uncertainty is rounded; it may be 0
_SLACK = 0.5  # sampling noise lowers m
_LARGEST = 1e13  # the squares of many sites must fit `WideFixedPoint`
_ROUNDING = 1e-14  # the relative error of a difference of sums of squares


def compute_shape(description: Shapes) -> tuple[int, int]:
    """Return the shape (columns, figures) of the sums, given the shapes of a description."""
    columns, levels = description["shares"]
    return columns, _FIELDS + 3 * levels + 2


def count_figures(own: Arrays) -> Floats:
    """Return 1 for each figure (columns, figures) that a site has, and otherwise 0."""
    return np.isfinite(_list_figures(own)).astype(np.float64)


def sum_figures(own: Arrays, counts: Floats) -> Arrays:
    """Return a site's parts of "sums" and "squares", given the number of sites that have each figure.

    The sum of one site would be its figure, and the squares of two sites would reveal both. Neither is needed.
    """
    figures = np.nan_to_num(_list_figures(own))
    return {"sums": figures * (counts >= 2), "squares": figures**2 * (counts >= 3)}


def count_directions(own: Arrays, pooled: Arrays) -> tuple[Floats, Floats, Floats]:
    """Return the number of the other sites with each direction (columns, levels), the sum, and that of the squares."""
    levels = own["directions"].shape[1]
    others, sums, squares = _subtract_own(_list_figures(own), pooled)
    return others[:, -levels:], sums[:, -levels:], squares[:, -levels:]


def estimate(own: Arrays, pooled: Arrays) -> tuple[Arrays, Arrays]:
    """Return two descriptions, which differ from a site's own as most other sites certainly do, and likely do.

    Args:
        pooled: The totals "counts", "sums" and "squares" of all sites, including this one.
    """
    mine = _list_figures(own)
    others, sums, squares = _subtract_own(mine, pooled)
    differences = sums - others * mine
    distances = squares - 2 * mine * sums + others * mine**2

    # A site that lacks a figure does not differ in it, but counts among the others.
    compared = np.maximum(others, others[:, [_PEOPLE]])
    compared[:, _UNIT] = others[:, _UNIT]
    majority = compared // 2 + 1
    least = np.where(others == 2, 1, majority - _SLACK)  # m > 1 says that two differences have the same sign
    differs = differences**2 - least * distances > _ROUNDING * (squares + mine**2)

    # The checks ask whether a share is exactly 0, which only a count can tell.
    levels = own["shares"].shape[1]
    shares = _index_shares(levels)
    zeros = sums[:, _FIELDS + levels : -levels]
    differs[:, shares] |= (mine[:, shares] == 0) & (others[:, shares] - zeros >= majority[:, shares])

    def describe(difference: Floats) -> Arrays:
        typical = mine + np.where(differs, difference, 0)
        positive = np.maximum(typical[:, shares], _STEP * differs[:, shares])
        typical[:, shares] = np.where(zeros >= majority[:, shares], 0, positive)
        typical[:, _SIZES] = np.exp(sums[:, _SIZES] / np.maximum(others[:, _SIZES], 1))
        typical[:, _UNCERTAINTY] -= _STEP
        typical[others < majority] = np.nan
        # Rounding errors must not decide a comparison, nor may a figure differ because it was clipped.
        described = np.hstack([own["profiles"], own["shares"]])
        is_equal = typical[:, : _FIELDS + levels] == mine[:, : _FIELDS + levels]
        typical = np.where(is_equal, described, _round(typical[:, : _FIELDS + levels]))
        return {"profiles": typical[:, :_FIELDS], "shares": typical[:, _FIELDS:]}

    certain, likely = _estimate_difference(differences, distances, others, majority)
    return describe(certain), describe(likely)


def _subtract_own(mine: Floats, pooled: Arrays) -> tuple[Floats, Floats, Floats]:
    """Return the counts, the sums and the sums of squares of the other sites' figures."""
    others = pooled["counts"] - np.isfinite(mine)
    sums = pooled["sums"] - np.nan_to_num(mine)
    return others, sums, np.where(others > 1, pooled["squares"] - np.nan_to_num(mine) ** 2, sums**2)


def _estimate_difference(
    differences: Floats, distances: Floats, others: Floats, majority: Floats
) -> tuple[Floats, Floats]:
    """Return by how much a majority differs at least; and D, but no more than a majority can differ by."""
    with np.errstate(all="ignore"):  # the result is used only where a majority differs
        mean = np.abs(differences) / others
        variance = distances / others - mean**2
        spread = np.sqrt(np.where(variance > _ROUNDING * mean**2, variance, 0))
        least = np.maximum(mean - spread * np.sqrt((majority - 1) / (others - majority + 1)), 0)
        # Two differences are mean - spread and mean + spread.
        most = mean + spread * np.where(others == 2, -1, np.sqrt((others - majority) / majority))
        sign = np.sign(differences)
        return sign * least, sign * np.minimum(distances / np.abs(differences), most)


def _list_figures(own: Arrays) -> Floats:
    """Return each column's profile, its shares, whether each is 0, and its directions; NaN for what the site lacks."""
    figures = np.hstack([own["profiles"], own["shares"]]).clip(-_LARGEST, _LARGEST)
    figures[:, _FLAGS] = np.nan  # they need no comparison
    figures[:, _UNCERTAINTY] += _STEP
    figures[:, _SIZES] = np.log(figures[:, _SIZES])
    shares = figures[:, _index_shares(own["shares"].shape[1])]
    return np.hstack([figures, np.where(np.isnan(shares), np.nan, shares == 0), own["directions"]])


def _index_shares(levels: int) -> list[int]:
    return [_VARYING, _ZEROS, *range(_FIELDS, _FIELDS + levels)]


def _round(figures: Floats) -> Floats:
    """Round to 11 significant digits, and to 0 below 1e-12."""
    return np.vectorize(lambda each: float(f"{each:.11g}"))(figures.round(12))  # type: ignore[no-any-return]
