"""The quality of predictions: pooled and by site, for each design, and the gain of each site from federating."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from quorate.core.units import NOTHING, count
from quorate.runs.report.study.curves import draw_calibration, draw_roc
from quorate.runs.report.study.drawing import Drawing
from quorate.runs.report.study.forest import Forest, ForestRow, join_interval
from quorate.runs.report.study.measures import (
    DESIGNS,
    MOST_SITES,
    choose_main_measure,
    find_measure,
    list_measures,
    name_design,
    name_site,
    sort_validations,
)
from quorate.runs.report.study.numbers import WITHHELD, format_percent
from quorate.runs.report.study.tables import Row, Table, Text, group_notes
from quorate.statistics.results import Performance, Study, Validation

ALL_SITES = "All sites"
VERDICTS = {"better": "yes", "worse": "no", "can't tell": "can't tell"}
_WITHOUT_THE_SITE = "This federated model was fitted without the site, which understates what the site gains."
_MEASURES = 4  # columns that fit on A4


@dataclass(frozen=True)
class ValidationSection:
    """The content of the report's section on one validation design.

    Args:
        figures: The ROC curve and the calibration plot.
        forest: The forest plot of the main metric by site.
        tables: The tables of the other metrics by site.
    """

    title: str
    meaning: str
    figures: Sequence[Drawing]
    forest: Forest | None
    tables: Sequence[Table]
    notes: Sequence[str]


def build_overview(study: Study) -> list[Table]:
    """Build the tables of the metrics pooled over all sites, with a column for each validation design."""
    validations = sort_validations(study)
    pooled = [each.pooled for each in validations]
    rows = [
        Row((title, ""), [(count(value), "") for value in values])
        for title, values in (("Rows", [each.rows for each in pooled]), ("Events", [each.events for each in pooled]))
        if any(value is not None for value in values)
    ]
    for name in list_measures(pooled):
        measure = find_measure(name)
        rows.append(Row((measure.heading, measure.meaning), [_format_metric(each, name) for each in pooled]))
    heads = [(name_design(each), "") for each in validations]
    return Table("All sites together, with 95% confidence intervals", "Measure", heads, rows).split(_MEASURES)


def describe_thresholds(study: Study) -> list[str]:
    """Return a sentence on the probability threshold at which the event is predicted; [] if there is none."""
    found = sorted({each.threshold for each in study.validations if each.threshold is not None})
    shares = " or ".join(map(format_percent, found))
    return [f"A row is predicted to have the event at a probability of {shares} or more."] if found else []


def build_section(study: Study, validation: Validation) -> ValidationSection:
    """Build a validation's section: the curves pooled over all sites, and the metrics of each site."""
    title, pooled, figures = name_design(validation), validation.pooled, []
    if pooled.roc:
        figures.append(draw_roc(pooled, title))
    if pooled.calibration:
        figures.append(draw_calibration(pooled, title, "brier" in pooled.measures or bool(pooled.roc)))
    named = [(name_site(study, number), each) for number, each in sorted(validation.by_site.items())]
    if len(named) > MOST_SITES:
        notes = [f"The metrics of the {len(named):,} sites are in `performance.csv`."]
        return ValidationSection(title, DESIGNS[validation.design][1], figures, None, [], notes)
    main, forest, tables = choose_main_measure(validation), None, []
    if named and main is not None:
        forest = _build_forest(validation, named, main)
        others = [name for name in list_measures(validation.by_site.values()) if name != main]
        rows = [Row((site, ""), [_format_metric(each, name) for name in others]) for site, each in named]
        heads = [(find_measure(name).heading, "") for name in others]
        tables = Table("Other metrics by site, with 95% confidence intervals", "Site", heads, rows).split(_MEASURES)
    notes = group_notes([(site, each.note) for site, each in [(ALL_SITES, pooled), *named]])
    cells = [cell for row in (forest.rows if forest else ()) for cell in row.cells]
    if WITHHELD in cells + [cell[0] for table in tables for row in table.rows for cell in row.cells]:
        notes.insert(0, f"{WITHHELD} Withheld because it rests on too few people, or not defined for these rows.")
    return ValidationSection(title, DESIGNS[validation.design][1], figures, forest, tables, notes)


def _build_forest(validation: Validation, named: Sequence[tuple[str, Performance]], name: str) -> Forest:
    """Build the forest plot of one metric by site, with the pooled value in the last row."""
    measure, has_events = (
        find_measure(name),
        any(each.events is not None for _, each in [*named, ("", validation.pooled)]),
    )

    def build_row(site: str, found: Performance, is_total: bool = False) -> ForestRow:
        """Build the forest plot's row for a site or the total, with its counts and the metric's interval."""
        counts = (found.rows, found.events) if has_events else (found.rows,)
        cells = (
            *(WITHHELD if each is None else count(each) for each in counts),
            join_interval(_format_metric(found, name)),
        )
        return ForestRow(site, cells, found.measures.get(name), "total" if is_total else "plain")

    rows = [*(build_row(*each) for each in named), build_row(ALL_SITES, validation.pooled, is_total=True)]
    first = "Site left out" if validation.design == "leave_one_site_out" else "Site"
    heads = (first, "Rows", *["Events"] * has_events, f"{measure.heading} (95% CI)")
    title = f"{measure.heading} by site, {name_design(validation).lower()}"
    return Forest(title, heads, rows, measure.heading, measure.chance, "share" if measure.form == "share" else "linear")


def build_gains(study: Study, validation: Validation) -> tuple[Forest, list[str]]:
    """Return the plot of each site's difference between the federated model and its own, and the footnotes."""
    named = [(name_site(study, number), gain) for number, gain in sorted(validation.gains.items())]
    names = {gain.measure for _, gain in named}
    rows = []
    for site, gain in named:
        measure = find_measure(gain.measure)
        text = NOTHING if gain.difference is None else join_interval(measure.format(gain.difference))
        detail = measure.title if len(names) > 1 else ""
        rows.append(ForestRow(site, (VERDICTS[gain.verdict], text), gain.difference, detail=detail))
    measure = find_measure(names.pop() if len(names) == 1 else "the measure")
    heads = ("Site", "Worth it?", f"Difference in {measure.title} (95% CI)")
    title = f"Gain from federating, {name_design(validation).lower()}"
    forest = Forest(
        title, heads, rows, "Federated minus own model", 0.0, "share" if measure.form == "share" else "linear"
    )
    notes = [_WITHOUT_THE_SITE] * (validation.design == "leave_one_site_out")
    notes.append("Differences are the federated model's metric minus the own model's; for an error, lower is better.")
    return forest, notes + group_notes([(site, gain.note) for site, gain in named])


def _format_metric(performance: Performance, name: str) -> Text:
    """Return the texts of a metric's value and interval, or the mark for a withheld value."""
    return find_measure(name).format(performance.measures[name]) if name in performance.measures else (WITHHELD, "")
