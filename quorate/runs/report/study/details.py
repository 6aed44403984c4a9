"""The further tables of a study, for the report: exclusions, unadjusted estimates, tests and risks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from quorate.runs.report.study.coefficients import EFFECTS, _name_step, _term_estimate
from quorate.runs.report.study.measures import name_site
from quorate.runs.report.study.numbers import (
    WITHHELD,
    _format_share,
    format_amount,
    format_p,
    format_ratio,
)
from quorate.runs.report.study.tables import Row, Table, Text
from quorate.statistics.results import Coefficient, HypothesisTest, Regression, Study

_NO_OUTCOME = "left out: no outcome"  # a row of the cohort's table
_TESTS = {
    "Wald": "Wald: chi-square test that all coefficients of the term are 0.",
    "F": "F: test that all coefficients of the term are 0.",
    "proportional hazards": "Proportional hazards: score test of a linear change of the coefficients with time.",
    "log-rank": "Log-rank: test of equal curves over all follow-up, stratified by site and clustered by person.",
}


class Section(NamedTuple):
    """Tables with a heading and footnotes."""

    title: str
    tables: list[Table]
    notes: list[str]


def build_selection(study: Study) -> list[Section]:
    """Return the section on the rows that were left out, if the recipe has criteria."""
    if not study.exclusions or study.cohort is None or study.regression is None:
        return []
    counts = [(f"Failing: {each.criterion}", each.rows) for each in study.exclusions]
    counts += [("Without an outcome", row.cells[0].count) for row in study.cohort.rows if row.variable == _NO_OUTCOME]
    counts += [("Incomplete", study.regression.incomplete_rows), ("In the regression", study.regression.rows)]
    rows = [Row((label, ""), [(WITHHELD if count is None else f"{count:,}", "")]) for label, count in counts]
    notes = [
        "A row counts for the first criterion that it fails, also by a missing value. Sites with rules round down."
    ]
    if any(count is None for _, count in counts):
        notes.append(f"{WITHHELD} Withheld to protect people.")
    return [Section("Selection of rows", [Table("Rows left out, in order", "Rows", [("n", "")], rows)], notes)]


def build_sections(study: Study) -> list[Section]:
    """Return the sections that follow the coefficients."""
    regression = study.regression
    if regression is None:
        return []
    sections = []
    if regression.unadjusted:
        sections.append(_compare_estimates(study, regression))
    if regression.tests:
        sections.append(_list_tests(regression.tests))
    if regression.risks:
        sections.append(_list_risks(study, regression))
    return sections


def _compare_estimates(study: Study, regression: Regression) -> Section:
    is_ratio = regression.family != "linear"

    def format_cells(term: Coefficient | None, step: float) -> list[Text]:
        estimate = None if term is None else _term_estimate(term._rescale(step), is_ratio)
        if term is None or estimate is None:
            return [("" if term is None else "not estimable", ""), ("", "")]
        return [(format_ratio if is_ratio else format_amount)(estimate), (format_p(term.p_value), "")]

    alone = {each.term: each for each in regression.unadjusted}
    rows = []
    for each in (term for term in regression.coefficients if term.variable):
        step = each.rescale_for_ratio()[0] if is_ratio else 1.0
        detail = f"against {each.reference}" if each.reference else ""
        if not each.category:
            detail = _name_step(step, study.units.get(each.variable, ""), each.note == "per day")
        rows.append(Row((each.term, detail), format_cells(alone.get(each.term), step) + format_cells(each, step)))
    heads = [("Unadjusted", ""), ("p", ""), ("Adjusted", ""), ("p", "")]
    table = Table(f"{EFFECTS[regression.family]}s (95% interval)", "Term", heads, rows)
    note = "Unadjusted: each predictor alone, on the same rows, with the model's offsets, strata and site effects."
    return Section("Unadjusted and adjusted estimates", [table], [note])


def _list_tests(tests: Sequence[HypothesisTest]) -> Section:
    rows = [
        Row((each.term, each.test), [(f"{each.statistic:.2f}", ""), (str(each.df), ""), (format_p(each.p_value), "")])
        for each in tests
    ]
    table = Table("Tests of whole terms", "Term and test", [("Statistic", ""), ("df", ""), ("p", "")], rows)
    return Section("Tests", [table], list(dict.fromkeys(_TESTS[each.test] for each in tests)))


def _list_risks(study: Study, regression: Regression) -> Section:
    found = {(each.site, each.time): _format_share(each.risk) for each in regression.risks}
    times = sorted({time for _, time in found})
    rows = []
    for site in dict.fromkeys(site for site, _ in found):
        label = "All sites" if site is None else name_site(study, site)
        rows.append(Row((label, ""), [found.get((site, time), (WITHHELD, "")) for time in times]))
    table = Table("Risk of the event (95% CI), by time", study.time or "", [(f"{t:g}", "") for t in times], rows)
    profile = ", ".join(
        f"`{name}` = {str(value).removesuffix('.0')}" for name, value in regression.risk_profile.items()
    )
    notes = [
        f"For a person with {profile}. `quorate predict` gives the risks of others.",
        "The baseline of all sites is the mean of their cumulative hazards, weighted by rows. Competing events count as"
        " censored, which makes risks too high.",
    ]
    return Section("Absolute risk", table.split(5), notes)
