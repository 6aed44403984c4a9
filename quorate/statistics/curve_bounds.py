"""The lowest and highest Kaplan-Meier estimate that rows can have, given bounds of their counts over time.

The estimate is the product of 1 - 1/n over the events in the order of time, also if they are tied. For event j, n is
the number of earlier entries, minus the earlier censorings, minus j - 1. The counts bound the time of each event, and
thus its n. `quorate.statistics.disclosure.answers.time_tree` explains slots and edges.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from quorate.statistics.disclosure.answers.time_grid import CENSORED, ENTERED, EVENT
from quorate.statistics.results import Estimate, SurvivalCurve
from quorate.statistics.suppression import Mask
from quorate.tasks.records import Floats, Integers

TOLERANCE = 0.03
"""The largest distance of a curve or a risk from that of the pooled rows."""
Z = 1.959963984540054
"""The quantile of the normal distribution for a 95 % interval."""

_MARGIN = TOLERANCE - 1e-9  # rounding errors must not exceed the tolerance
_LISTED = 8  # times in a note


class Bounds(NamedTuple):
    """The lowest and the highest values of an array."""

    lower: Floats
    upper: Floats

    @property
    def is_narrow(self) -> Mask:
        """Whether a value exists that is within the tolerance of both."""
        return np.asarray(self.upper - self.lower <= 2 * _MARGIN)

    def clip(self, values: Floats) -> Floats:
        """Return the nearest values that are within the tolerance of narrow bounds."""
        return np.clip(values, self.upper - _MARGIN, self.lower + _MARGIN)


def accumulate_counts(counts: Floats) -> Bounds:
    """Return the rows (KINDS, slots + 1) before each edge, given exact counts (KINDS, slots)."""
    before = np.pad(counts.cumsum(axis=1), ((0, 0), (1, 0)))
    return Bounds(before, before)


def bound_survival(counts: Bounds, slots: Integers) -> Bounds:
    """Return bounds (k,) of the estimate at some ascending times.

    Args:
        counts: The numbers (KINDS, edges) of rows before each edge.
        slots: The slot (k,) of each time.
    """
    lower, upper = counts
    # The events between two of these ranks have the same bounds, and their factors telescope.
    ranks = np.union1d(lower[EVENT], upper[EVENT])
    before = ranks[:-1]
    last = ranks[1:]
    earliest = np.searchsorted(upper[EVENT], last) - 1
    latest = np.minimum(np.searchsorted(lower[EVENT], last) - 1, slots[:, None])
    latest += latest % 2 == 0  # within an interval, the other rows may come first
    fewest = np.maximum(lower[ENTERED, earliest] - upper[CENSORED, latest], last)
    most = np.maximum(upper[ENTERED, latest] - lower[CENSORED, earliest], last)

    is_possible = last <= upper[EVENT, slots + 1, None]
    is_certain = last <= lower[EVENT, slots + slots % 2, None]
    lowest = np.prod((fewest - last) / (fewest - before), axis=1, where=is_possible)
    highest = np.prod((most - last) / (most - before), axis=1, where=is_certain)
    return Bounds(lowest, np.minimum.accumulate(highest))


def estimate_survival(before: Floats) -> tuple[Floats, Floats]:
    """Return the life-table estimate after each slot, and Greenwood's variance of its logarithm.

    Args:
        before: The numbers (KINDS, edges) of rows before each edge.
    """
    counts = np.diff(before)
    events = counts[EVENT]
    at_risk = (before[ENTERED] - before[CENSORED] - before[EVENT])[:-1]
    at_risk[::2] += (counts[ENTERED] - counts[CENSORED])[::2] / 2
    at_risk = np.maximum(at_risk, events)
    survival = np.cumprod(1 - events / np.maximum(at_risk, 0.5))
    return survival, np.cumsum(events / np.maximum(at_risk * (at_risk - events), 0.25))


def add_interval(survival: float, variance: float) -> Estimate:
    """Return a survival probability with its log-log interval, given the variance of its logarithm."""
    if not 0 < survival < 1:
        return Estimate(value=survival)
    factor = math.exp(min(Z * math.sqrt(variance) / -math.log(survival), 100))
    return Estimate(value=survival, lower=survival**factor, upper=survival ** (1 / factor))


def add_time_zero(curve: SurvivalCurve, estimate: Estimate | None, lowest: float) -> SurvivalCurve:
    """Begin a curve with its value after the events at time 0, or note that this is withheld.

    Args:
        estimate: That value, if these events may be shown. Otherwise, 1 takes its place if that is close enough.
        lowest: The lower bound of that value.
    """
    if estimate is None:
        if lowest < 1 - _MARGIN:
            note = f"Time 0 has no value, since events at that time may lower the curve by more than {TOLERANCE}."
            return curve.model_copy(update={"note": f"{curve.note} {note}".strip()})
        estimate = Estimate(value=1.0)
    return curve.model_copy(
        update={
            "times": (0.0, *curve.times),
            "survival": (estimate, *curve.survival),
            "at_risk": (curve.at_start, *curve.at_risk),
        }
    )


def format_times(times: Sequence[float] | Floats) -> str:
    """List some times for a note."""
    listed = ", ".join(f"{each:g}" for each in times[:_LISTED])
    if len(times) > _LISTED:
        return f"{listed} and {len(times) - _LISTED} later times"
    return listed


def describe_withheld(times: Floats, remedy: str) -> list[str]:
    """Return the note on the times at which a curve's bounds are too wide; nothing without such times."""
    if not len(times):
        return []
    return [f"Withheld at {format_times(times)}: the counts don't determine the curve to within {TOLERANCE}. {remedy}"]
