"""The pooled report and the sites' reports as results, with notes that say why entries are missing."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from quorate.core.warning_kinds import WarningText
from quorate.statistics import Answers, Disclosure
from quorate.statistics.disclosure.answers import metric_reports
from quorate.statistics.disclosure.answers.metric_reports import (
    CELLS,
    ERRORS,
    EVENTS,
    MEASURES,
    PEOPLE,
    TIERS,
    Report,
    Tier,
)
from quorate.statistics.results import CalibrationBin, Estimate, Performance
from quorate.tasks.records import Floats

SUBJECTS = {
    PEOPLE: "all measures are withheld",
    EVENTS: "the number of events and the measures that would reveal it are withheld or rounded",
    ERRORS: "the measures that count right and wrong predictions are withheld",
    CELLS: "sensitivity and specificity are withheld",
}
"""What a note says about each tier that is withheld."""
_UNAPPROVED = "no metrics: its operator has not approved true values"
_NEEDS_APPROVAL = (
    "no pooled metrics: a site with rules evaluates its true rows only with its operator's approval. The site's log has"
    " the command `quorate federation approve` for it; then `quorate federation repeat` gives the metrics"
)


class Findings(NamedTuple):
    """The publishable results of an evaluation: pooled, by site, and warnings.

    Args:
        is_seen: Whether a site has found training rows among its test rows.
        is_complete: Whether all rows had a finite prediction.
        reversed_sites: The sites whose rows the model ranks backwards.
    """

    pooled: Performance
    by_site: dict[int, Performance]
    warnings: tuple[WarningText, ...] = ()
    is_seen: bool = False
    is_complete: bool = True
    reversed_sites: tuple[int, ...] = ()


def _explain_withheld(
    report: Report, total: Mapping[str, float], limits: Disclosure, covered: Sequence[Tier] = ()
) -> str:
    """Return a note on why a report's entries are missing. Tiers whose counts are 0 in `total` don't apply."""
    if report.counts.get("rows") == 0:
        return "no rows to evaluate"
    notes = [f"{SUBJECTS[tier]}, so that another site's small count does not follow by subtraction" for tier in covered]
    explained = {name for tier in covered for name in tier.revealing}
    for tier in TIERS:
        applies = tier is PEOPLE or any(total.get(name) for name in tier.counts)
        if applies and tier.counts[0] not in {*report.counts, *explained}:
            few = f"fewer than {metric_reports.find_limit(tier, limits)} people"
            reason = {PEOPLE: few, EVENTS: f"{few} with the event, or without it"}.get(tier)
            note = (
                f"{SUBJECTS[PEOPLE]}: {reason}" if reason else f"{SUBJECTS[tier]}: they would reveal a count of {few}"
            )
            return "; ".join([*notes, note])
    return "; ".join(notes)


def _to_performance(report: Report, has_events: bool, note: str, **curves: Any) -> Performance:
    """Convert a report's counts and metrics to a `Performance`, noting if all rows have the same outcome."""
    rows, events = report.counts.get("rows"), report.counts.get("event_rows") if has_events else None
    if rows and events in (0, rows) and not note:
        note = "all rows have the same outcome, so some measures are undefined"
    return Performance(
        rows=None if rows is None else int(rows),
        events=None if events is None else int(events),
        measures={name: report.measures[name] for name in MEASURES if name in report.measures},
        note=note,
        **curves,
    )


def publish(
    answers: Answers,
    covers: Floats,
    measures: Mapping[str, Estimate | None],
    *,
    has_events: bool = False,
    roc: tuple[tuple[float, float], ...] = (),
    calibration: tuple[CalibrationBin, ...] = (),
    warnings: tuple[WarningText, ...] = (),
) -> Findings:
    """Build the `Findings` from the pooled metrics and curves and the sites' reports, withholding small counts."""
    limits = metric_reports.find_strictest_limits(*answers.by_site.values())
    total = metric_reports.decode_counts(answers.total["counts"])
    pooled = metric_reports.withhold(total, measures, limits)
    by_site = {}
    for site, own in sorted(answers.by_site.items()):
        if metric_reports.lacks_approval(own):
            by_site[site] = Performance(note=_UNAPPROVED)
            continue
        if metric_reports.keeps_results(own):
            continue
        report = metric_reports.decode_report(own)
        covered = [tier for tier, chosen in zip(TIERS, covers, strict=True) if site in chosen]
        own_limits = metric_reports.find_strictest_limits(own)
        applying = total
        if not total.get("rows"):  # nothing is pooled
            has_classes = "brier" in measures
            applying = {"events": has_events, "correct": has_classes, "true_positives": has_events and has_classes}
        note = _explain_withheld(report, applying, own_limits, covered)
        by_site[site] = _to_performance(report, has_events, note)
    curves = {"roc": roc, "calibration": calibration} if metric_reports.allows_measures(total, limits) else {}
    is_complete = bool(answers.total["incomplete"] < 0.5)
    note = _explain_withheld(pooled, total, limits)
    is_seen = any(map(metric_reports.has_seen_rows, answers.by_site.values()))
    backwards = tuple(site for site, own in sorted(answers.by_site.items()) if metric_reports.is_reversed(own))
    performance = _to_performance(pooled, has_events, note, **curves)
    return Findings(performance, by_site, warnings, is_seen, is_complete, backwards)
