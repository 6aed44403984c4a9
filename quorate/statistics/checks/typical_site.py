"""Estimates the description of most other sites from sums over all sites, so that a site can judge its own.

The mean of the others would not do: one site in grams would make all sites in kilograms look wrong. Instead, let d be
the differences between the other sites' figures and this site's. If m of them equal D and the rest are 0, then

    m = sum(d)^2 / sum(d^2)    and    D = sum(d^2) / sum(d).

Both follow from the sums of the figures and of their squares. The typical site differs by D if m is a majority.
"""

from __future__ import annotations

import numpy as np

from quorate.statistics import Arrays, Shapes
from quorate.statistics.disclosure.answers.profiles import Profile
from quorate.tasks.records import Floats

_PEOPLE, _VARYING, _UNCERTAINTY = map(Profile._fields.index, ("people", "varying", "uncertainty"))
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
    return columns, _FIELDS + 2 * levels + 1


def count_figures(own: Arrays) -> Floats:
    """Return 1 for each figure (columns, figures) that a site has, and otherwise 0."""
    return np.isfinite(_list_figures(own)).astype(np.float64)


def sum_figures(own: Arrays, counts: Floats) -> Arrays:
    """Return a site's parts of "sums" and "squares", given the number of sites that have each figure.

    The sum of one site would be its figure, and the squares of two sites would reveal both. Neither is needed.
    """
    figures = np.nan_to_num(_list_figures(own))
    return {"sums": figures * (counts >= 2), "squares": figures**2 * (counts >= 3)}


def estimate(own: Arrays, pooled: Arrays) -> Arrays:
    """Return a description that differs from a site's own wherever most other sites do.

    Args:
        pooled: The totals "counts", "sums" and "squares" of all sites, including this one.
    """
    mine = _list_figures(own)
    others = pooled["counts"] - 1
    sums = pooled["sums"] - mine
    squares = np.where(others > 1, pooled["squares"] - mine**2, sums**2)
    differences = sums - others * mine
    distances = squares - 2 * mine * sums + others * mine**2

    majority = others // 2 + 1
    least = np.where(others == 2, 1, majority - _SLACK)  # m > 1 says that two differences have the same sign
    differs = differences**2 - least * distances > _ROUNDING * (squares + mine**2)

    # The checks ask whether a share is exactly 0, which only a count can tell.
    levels = own["shares"].shape[1]
    shares = _index_shares(levels)
    zeros = sums[:, _FIELDS + levels :]
    differs[:, shares] |= (mine[:, shares] == 0) & (others[:, shares] - zeros >= majority[:, shares])
    typical = mine + np.where(differs, _estimate_difference(differences, distances, others, majority), 0)
    positive = np.maximum(typical[:, shares], _STEP * differs[:, shares])
    typical[:, shares] = np.where(zeros >= majority[:, shares], 0, positive)

    typical[:, _SIZES] = np.exp(sums[:, _SIZES] / np.maximum(others[:, _SIZES], 1))
    typical[:, _UNCERTAINTY] -= _STEP
    typical[others < 1] = np.nan
    # Rounding errors must not decide a comparison, nor may a figure differ because it was clipped.
    described = np.hstack([own["profiles"], own["shares"]])
    is_equal = typical[:, : _FIELDS + levels] == mine[:, : _FIELDS + levels]
    typical = np.where(is_equal, described, _round(typical[:, : _FIELDS + levels]))
    return {"profiles": typical[:, :_FIELDS], "shares": typical[:, _FIELDS:]}


def _estimate_difference(differences: Floats, distances: Floats, others: Floats, majority: Floats) -> Floats:
    """Return D, but no more than a majority can differ by, given sum(d) and sum(d^2)."""
    with np.errstate(all="ignore"):  # the result is used only where a majority differs
        mean = np.abs(differences) / others
        spread = np.sqrt(np.maximum(distances / others - mean**2, 0))
        # Two differences are mean - spread and mean + spread. For more, this is Cantelli's inequality.
        most = mean + spread * np.where(others == 2, -1, np.sqrt((others - majority) / majority))
        return np.asarray(np.sign(differences) * np.minimum(distances / np.abs(differences), most))


def _list_figures(own: Arrays) -> Floats:
    """Return each column's profile, its shares, and whether each share is 0; NaN for what the site lacks."""
    figures = np.hstack([own["profiles"], own["shares"]]).clip(-_LARGEST, _LARGEST)
    figures[:, _FLAGS] = np.nan  # they need no comparison
    figures[:, _UNCERTAINTY] += _STEP
    figures[:, _SIZES] = np.log(figures[:, _SIZES])
    shares = figures[:, _index_shares(own["shares"].shape[1])]
    return np.hstack([figures, np.where(np.isnan(shares), np.nan, shares == 0)])


def _index_shares(levels: int) -> list[int]:
    return [_VARYING, *range(_FIELDS, _FIELDS + levels)]


def _round(figures: Floats) -> Floats:
    """Round to 11 significant digits, and to 0 below 1e-12."""
    return np.vectorize(lambda each: float(f"{each:.11g}"))(figures.round(12))  # type: ignore[no-any-return]
