"""Withhold the counts of a site's validation that would reveal a small count together with the cohort's table.

The table and each validation are protected separately, but they count the same rows:

- They may choose different sites to cover a small count, and each would then undo the other's choice.
- The table counts all rows, and a regression only the complete ones. The difference is the number of incomplete rows.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import numpy as np

from quorate.statistics.disclosure.answers import metric_reports
from quorate.statistics.disclosure.answers.metric_reports import EVENTS, Report
from quorate.statistics.evaluation.findings import SUBJECTS
from quorate.statistics.results import Cohort, CohortRow, Estimate, Performance, Study, Validation
from quorate.statistics.suppression import CellRule
from quorate.tasks.records import Floats

_ROWS_WITHHELD = (
    "rows and events are withheld, and measures that would reveal them are rounded or withheld, so that no small count"
    " follows from the difference to the cohort's table"
)


def align_with_cohort(study: Study) -> Study:
    """Return the study without the sites' numbers of rows and events that would undo the table's suppression."""
    cohort = study.cohort
    if cohort is None:
        return study
    sizes = _read_counts(cohort, next((row for row in cohort.rows if row.kind == "rows"), None))
    of_events = (row for row in cohort.rows if (row.variable, row.category) == (study.target, study.event))
    events = _read_counts(cohort, next(of_events, None))
    without_rows = _list_withheld(sizes)
    if study.regression is not None:
        without_rows |= _choose_incomplete_sites(cohort, _count_incomplete(study, sizes, events))
    validations = [
        each if each._is_of_test_rows else _align(each, without_rows, _list_withheld(events))
        for each in study.validations
    ]
    return study.model_copy(update={"validations": tuple(validations)})


def _read_counts(cohort: Cohort, row: CohortRow | None) -> dict[int, int | None]:
    """Return the counts of a row by site."""
    pairs = () if row is None else zip(cohort.columns, row.cells, strict=True)
    return {column.site: cell.count for column, cell in pairs if column.site is not None}


def _list_withheld(counts: Mapping[int, int | None]) -> set[int]:
    """Return the numbers of the sites whose count is withheld, that is, None."""
    return {site for site, count in counts.items() if count is None}


def _count_incomplete(
    study: Study, sizes: Mapping[int, int | None], events: Mapping[int, int | None]
) -> dict[int, Floats]:
    """Return each site's incomplete rows (3,): all, with the event and without it; NaN where a reader can't tell."""
    parts = [each for each in study.validations if each.design == "apparent" or each._is_of_test_rows]
    found = {}
    for site, size in sizes.items():
        shown = [each.by_site.get(site, Performance()) for each in parts]
        complete = np.array([(each.rows, each.events) for each in shown], dtype=float).sum(axis=0)
        rows, with_event = np.array([size, events.get(site)], dtype=float) - complete
        found[site] = np.array([rows, with_event, rows - with_event])
    return found


def _choose_incomplete_sites(cohort: Cohort, incomplete: Mapping[int, Floats]) -> set[int]:
    """Return the sites whose incomplete rows must stay unknown, and others, so that their total is not small."""
    rule = CellRule(cohort.min_cell)
    sites = {site for site, counts in incomplete.items() if rule.is_small(counts).any()}
    for row in cohort.rows:
        if row.kind == "missing":
            sites |= {site for site in _list_withheld(_read_counts(cohort, row)) if incomplete[site][0] != 0}
    for site in sorted(incomplete.keys() - sites, key=lambda each: (-np.nan_to_num(incomplete[each][0]), each)):
        is_small = rule.is_small(np.nansum([incomplete[each] for each in sites], axis=0)).any()
        if len(sites) == 1 or (is_small and incomplete[site][0] > 0):
            sites.add(site)
    return sites


def _align(validation: Validation, without_rows: Collection[int], without_events: Collection[int]) -> Validation:
    """Return the validation with the given sites' row or event counts withheld, and AUC gains rounded."""
    by_site, gains = dict(validation.by_site), dict(validation.gains)
    for site, shown in validation.by_site.items():
        if site in without_events and shown.events is not None:
            shown = _withhold_events(shown)
        digits = _choose_auc_digits(shown)
        if site in without_rows and shown.rows is not None:
            shown = _withhold_rows(shown)
        by_site[site], gain = shown, gains.get(site)
        if shown.events is None and gain is not None and gain.measure == "auc" and gain.difference is not None:
            gains[site] = gain.model_copy(update={"difference": _round(gain.difference, digits)})
    return validation.model_copy(update={"by_site": by_site, "gains": gains})


def _withhold_events(shown: Performance) -> Performance:
    """Return a copy without the event count and the metrics that would reveal it, with a note saying so."""
    measures = dict(Report({}, shown.measures).cover(EVENTS).measures)
    note = "; ".join(filter(None, [shown.note, f"{SUBJECTS[EVENTS]}, as in the cohort's table"]))
    return shown.model_copy(update={"events": None, "measures": measures, "note": note})


def _withhold_rows(shown: Performance) -> Performance:
    """Withhold rows and events. A proportion is withheld, too, if few denominators would fit its rounded value."""
    rows, events, measures = shown.rows or 0, shown.events or 0, dict(shown.measures)
    for name, denominator in (("sensitivity", events), ("specificity", rows - events), ("accuracy", rows)):
        if (estimate := measures.pop(name, None)) is not None and denominator >= 100:
            measures[name] = _round(estimate, 2)
    if "auc" in measures:
        auc = measures["auc"]  # the interval of a perfect one depends only on the counts
        measures["auc"] = Estimate(value=auc.value) if auc.value in (0, 1) else _round(auc, _choose_auc_digits(shown))
    ordered = {name: measures[name] for name in shown.measures if name in measures}
    note = "; ".join(filter(None, [shown.note, _ROWS_WITHHELD]))
    return shown.model_copy(update={"rows": None, "events": None, "measures": ordered, "note": note})


def _choose_auc_digits(shown: Performance) -> int:
    """Return the decimals that don't reveal the AUC's denominator: the pairs of rows with and without the event."""
    return 3 if shown.rows and shown.events and shown.events * (shown.rows - shown.events) >= 1000 else 2


def _round(estimate: Estimate, digits: int) -> Estimate:
    """Round an estimate and its interval to `digits` decimals, avoiding negative zero."""
    return (
        metric_reports.decode_estimate(metric_reports.encode_estimate(estimate).round(digits) + 0.0) or estimate
    )  # no -0
