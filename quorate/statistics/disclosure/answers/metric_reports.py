"""Disclosure control: which metrics and counts a site releases.

A site removes from its report what would reveal a small count. That count would still follow from the pooled report
minus the other sites' reports. So in a first query, sites say which counts they withhold, and the server names further
sites that withhold the same entries (complementary suppression). The server never receives these.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple, Protocol

import numpy as np

from quorate.statistics import Answers, Arrays, Disclosure, Shapes
from quorate.statistics.disclosure.answers.support import find_group_size
from quorate.statistics.results import Estimate
from quorate.tasks.records import Floats

if TYPE_CHECKING:
    from quorate.statistics.inputs.predictions import Outcome, Rows

_TRUE_ROWS = 0.5  # flags in the fraction of `min_people`
_SEEN_ROWS = 0.25
_KEEPS_RESULTS = 0.125
_REVERSED = 0.0625
_CONFUSION = ("true_positives", "false_negatives", "false_positives", "true_negatives")
COUNTS = ("rows", "event_rows", "people", "events", "non_events", "correct", "wrong", *_CONFUSION)
"""The counts of a report. All but the first two count people."""
MEASURES = (
    *("auc", "concordance", "r2", "rmse", "mae", "brier", "calibration_slope", "observed_over_expected", "mean_error"),
    *("sensitivity", "specificity", "accuracy"),
)


class Tier(NamedTuple):
    """Counts that are withheld together, and the entries of a report from which they could be computed."""

    counts: tuple[str, ...]
    revealing: tuple[str, ...]


_AT_THRESHOLD = (*_CONFUSION, "sensitivity", "specificity")
PEOPLE = Tier(("people",), (*COUNTS, *MEASURES))
EVENTS = Tier(
    ("events", "non_events"), ("event_rows", "events", "non_events", "observed_over_expected", *_AT_THRESHOLD)
)
ERRORS = Tier(("correct", "wrong"), ("correct", "wrong", "accuracy", *_AT_THRESHOLD))
CELLS = Tier(_CONFUSION, _AT_THRESHOLD)
TIERS = (PEOPLE, EVENTS, ERRORS, CELLS)

SCREENING_SUMMED: Shapes = {"withheld_large": (len(COUNTS),), "people": ()}
SCREENING_OWN: Shapes = {"is_positive": (len(COUNTS),), "people": (), "limits": (2,)}
COVERS_SHAPE = (len(TIERS), len(_CONFUSION))
"""The shape of the array of site numbers that withhold each tier to protect other sites; -1 means none."""
REPORT_SUMMED: Shapes = {"counts": (len(COUNTS),), "incomplete": ()}
REPORT_OWN: Shapes = {"counts": (len(COUNTS),), "measures": (len(MEASURES), 3), "limits": (2,)}


class _Sender(Protocol):
    """What a report needs of a `Site`."""

    @property
    def number(self) -> int: ...

    @property
    def disclosure(self) -> Disclosure: ...


class Report(NamedTuple):
    """The counts and metrics of some rows; withheld or undefined ones are missing."""

    counts: Mapping[str, float]
    measures: Mapping[str, Estimate]

    def without(self, names: tuple[str, ...]) -> Report:
        """Return a copy of the report without the named counts and metrics."""
        counts = {name: each for name, each in self.counts.items() if name not in names}
        return Report(counts, {name: each for name, each in self.measures.items() if name not in names})

    def cover(self, tier: Tier) -> Report:
        """Withhold a tier's entries.

        If that hides the number of events, the AUC is rounded, since its exact value would reveal that number.
        """
        report, auc = self.without(tier.revealing), self.measures.get("auc")
        if tier is not EVENTS or auc is None:
            return report
        rounded = decode_estimate(encode_estimate(Estimate(value=auc.value) if auc.value in (0, 1) else auc).round(2))
        return report._replace(measures={**report.measures, "auc": rounded or auc})


def count_people(rows: Rows, outcome: Outcome, threshold: float = 0.5) -> dict[str, float]:
    """Return the `COUNTS` that apply to an outcome. A person is counted in every cell in which they have a row."""
    counts, masks, is_event = {"rows": float(len(rows.target)), "people": float(rows.people)}, {}, rows.target > 0
    if outcome == "count":
        masks["events"] = is_event
    if outcome in ("binary", "survival"):
        masks |= {"events": is_event, "non_events": ~is_event}
        counts["event_rows"] = float(is_event.sum())
    if outcome in ("binary", "classes"):
        if outcome == "binary":
            is_correct = (rows.predicted >= threshold) == rows.target
        else:
            is_correct = rows._score_classes()[0] == 1
        masks |= {"correct": is_correct, "wrong": ~is_correct}
    if outcome == "binary":
        cells = [masks[side] & masks[result] for side in EVENTS.counts for result in ERRORS.counts]
        masks |= zip(("true_positives", "false_negatives", "true_negatives", "false_positives"), cells, strict=True)
    return counts | {name: float(np.count_nonzero(np.bincount(rows.person[mask]))) for name, mask in masks.items()}


def is_small(count: float, limit: float) -> bool:
    """Return whether a count is above 0 but below `limit`, and so must not be revealed."""
    return 0 < count < limit


def find_limit(tier: Tier, limits: Disclosure) -> int:
    """Return the smallest count of a tier, other than 0, that may be revealed."""
    return max(limits.min_people, limits.min_cell) if tier is PEOPLE else limits.min_cell


def _is_unsafe(tier: Tier, counts: Mapping[str, float], limits: Disclosure) -> bool:
    """Return whether any count of this disclosure tier is too small to be released."""
    return any(is_small(counts.get(name, 0), find_limit(tier, limits)) for name in tier.counts)


def allows_measures(counts: Mapping[str, float], limits: Disclosure) -> bool:
    """Return whether there are enough people, events and non-events to release any metric."""
    return counts.get("people", 0) > 0 and not any(_is_unsafe(tier, counts, limits) for tier in (PEOPLE, EVENTS))


def withhold(counts: Mapping[str, float], measures: Mapping[str, Estimate | None], limits: Disclosure) -> Report:
    """Build a report from counts and metrics, leaving out every entry that would reveal a small count."""
    report = Report(counts, {name: each for name, each in measures.items() if each is not None})
    for tier in TIERS:
        if _is_unsafe(tier, counts, limits):
            report = report.without(tier.revealing)
    if allows_measures(counts, limits):
        return report
    return report.without((*MEASURES, *(ERRORS.revealing if counts.get("people") else ())))


def _build_own_report(
    counts: Mapping[str, float], measures: Mapping[str, Estimate | None], limits: Disclosure
) -> Report:
    """Return what a site shows of itself. If it keeps its results, that is at most the fact that it has no rows."""
    if limits.keeps_results and counts["rows"]:
        return Report({}, {})
    return withhold(counts, measures, limits)


def screen(counts: Mapping[str, float], limits: Disclosure) -> tuple[dict[str, Floats], Arrays]:
    """Return a site's parts of `SCREENING_SUMMED` and `SCREENING_OWN`, from which `choose_covers` decides."""
    shown = _build_own_report(counts, {}, limits).counts
    large = [name for tier in TIERS for name in tier.counts if counts.get(name, 0) >= find_limit(tier, limits)]
    summed = {
        "withheld_large": np.array([name in large and name not in shown for name in COUNTS], dtype=np.float64),
        "people": np.array(counts["people"]),
    }
    return summed, {
        "is_positive": np.sign([shown.get(name, math.nan) for name in COUNTS]),
        "people": np.array(shown.get("people", math.nan)),
        "limits": _encode_limits(limits),
    }


def choose_covers(answers: Answers) -> Floats:
    """Choose the smallest sites that must also withhold each tier to protect other sites; see `COVERS_SHAPE`.

    Among the sites that withhold a count, one must have a large one, so that their total is not small.
    """
    covers = np.full(COVERS_SHAPE, -1.0)
    if not answers.total["people"] > 0:  # nothing is pooled
        return covers
    sites = sorted(answers.by_site, key=lambda site: (float(np.nan_to_num(answers.by_site[site]["people"])), site))
    flags = np.stack([answers.by_site[site]["is_positive"] for site in sites])
    is_large = flags == 1
    is_open = np.isnan(flags).any(axis=0) & ~(answers.total["withheld_large"] > 0.5) & is_large.any(axis=0)
    for tier, chosen in zip(TIERS, covers, strict=True):
        for place in range(len(tier.counts)):
            closes = (is_large & is_open & np.isin(COUNTS, tier.counts)).sum(axis=1)
            if closes.any():
                chosen[place] = sites[closes.argmax()]
                is_open &= ~(is_large[closes.argmax()] & np.isin(COUNTS, tier.revealing))
    return covers


def encode_report(
    site: _Sender, rows: Rows, counts: Mapping[str, float], measures: Mapping[str, Estimate | None], covers: Floats
) -> tuple[dict[str, Floats], Arrays]:
    """Return a site's parts of `REPORT_SUMMED` and `REPORT_OWN`."""
    report = _build_own_report(counts, measures, site.disclosure)
    for tier, chosen in zip(TIERS, covers, strict=True):
        if site.number in chosen:
            report = report.cover(tier)
    summed = {
        "counts": np.array([counts.get(name, 0.0) for name in COUNTS]),
        "incomplete": np.array(float(not rows.is_complete)),
    }
    backwards = rows.is_checked and allows_measures(counts, site.disclosure) and _is_below_chance(measures.get("auc"))
    return summed, {
        "counts": np.array([report.counts.get(name, math.nan) for name in COUNTS]),
        "measures": np.stack([encode_estimate(report.measures.get(name)) for name in MEASURES]),
        "limits": _encode_limits(site.disclosure, rows.is_seen, backwards),
    }


def _is_below_chance(auc: Estimate | None) -> bool:
    """Return whether an AUC is below 0.5 by three standard errors, so that chance rarely stops a study."""
    if auc is None or auc.upper is None:
        return False
    error = (auc.upper - auc.value) / 1.96
    return auc.value + 3 * error < 0.5


def needs_approval(limits: Disclosure) -> bool:
    """Return whether a site evaluates no rows, because its operator has not approved their true values."""
    return limits.has_rules and limits.own_min_cell > 1 and not limits._has_true_values


def lacks_approval(own: Arrays) -> bool:
    """Return whether an answer is of a site that has evaluated no rows, because it needs an approval."""
    rows = own["counts"][COUNTS.index("rows")] if "counts" in own else own["people"]
    return _lacks_true_rows(own) and bool(rows == 0)


def read_group_size(own: Arrays) -> int:
    """Return the number of people in the groups of a stored answer of version 0.6; 1 for any other answer."""
    if not _lacks_true_rows(own) or lacks_approval(own):
        return 1
    return find_group_size(find_strictest_limits(own))


def _lacks_true_rows(own: Arrays) -> bool:
    return find_group_size(find_strictest_limits(own)) > 1 and bool(own["limits"][1] % 1 < _TRUE_ROWS)


def has_seen_rows(own: Arrays) -> bool:
    """Return whether a site has found training rows among its test rows."""
    return bool(own["limits"][1] % _TRUE_ROWS >= _SEEN_ROWS)


def keeps_results(own: Arrays) -> bool:
    """Return whether an answer is of a site that sends no report of its own."""
    return bool(own["limits"][1] % _SEEN_ROWS >= _KEEPS_RESULTS)


def is_reversed(own: Arrays) -> bool:
    """Return whether a site has found that the model ranks its rows backwards."""
    return bool(own["limits"][1] % _KEEPS_RESULTS >= _REVERSED)


def decode_report(own: Arrays) -> Report:
    """Return the report that a site has sent."""
    estimates = zip(MEASURES, map(decode_estimate, own["measures"]), strict=True)
    return Report(decode_counts(own["counts"]), {name: each for name, each in estimates if each is not None})


def decode_counts(numbers: Floats) -> dict[str, float]:
    """Return the counts that a site has sent, or their total."""
    return {name: float(round(each)) for name, each in zip(COUNTS, numbers, strict=True) if 0 <= each < math.inf}


def encode_estimate(estimate: Estimate | None) -> Floats:
    """Return the value and the bounds (3,), with NaN for what is missing."""
    return np.array([None] * 3 if estimate is None else [estimate.value, estimate.lower, estimate.upper], np.float64)


def decode_estimate(numbers: Floats) -> Estimate | None:
    """Return the estimate that a site has sent, without bounds unless they enclose the value."""
    value, lower, upper = map(float, numbers)
    if not math.isfinite(value):
        return None
    has_bounds = math.isfinite(upper - lower) and lower - 1e-9 <= value <= upper + 1e-9
    return Estimate(value=value, lower=lower, upper=upper) if has_bounds else Estimate(value=value)


def _encode_limits(limits: Disclosure, is_seen: bool = False, backwards: bool = False) -> Floats:
    """Return the disclosure limits as the float64 array `[min_cell, min_people]`.

    A site with rules adds `1 / (1 + min_sites)` to `min_cell`. Stored answers have this shape, too.
    """
    fraction = 1 / (1 + max(limits.min_sites, 1)) if limits.has_rules else 0.0
    flags = _TRUE_ROWS * (limits.has_rules and not needs_approval(limits)) + _SEEN_ROWS * is_seen
    flags += _KEEPS_RESULTS * limits.keeps_results + _REVERSED * backwards
    return np.array([limits.min_cell + fraction, limits.min_people + flags], dtype=np.float64)


def find_strictest_limits(*sent: Arrays) -> Disclosure:
    """Return the highest disclosure limits that the sites have sent, which the server applies to pooled figures."""
    limits = np.nan_to_num([each["limits"] for each in sent]).clip(1, 1e9)
    min_cell, min_people = limits.max(axis=0)
    min_sites = [round(1 / fraction) - 1 for fraction in limits[:, 0] % 1 if fraction]
    return Disclosure(int(min_cell), int(min_people), has_rules=bool(min_sites), min_sites=max(min_sites, default=1))
