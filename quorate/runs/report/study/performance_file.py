"""`performance.csv`: all metrics of a study at full precision, one per row."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from quorate.runs.report.page import write_text_file
from quorate.runs.report.study.measures import list_measures, name_site, sort_validations
from quorate.runs.report.study.sections import load_study
from quorate.runs.report.table_file import csv_text
from quorate.statistics.results import Study

FILE = "performance.csv"
COLUMNS = ("design", "site", "rows", "events", "measure", "estimate", "lower", "upper", "note")
_APPROXIMATE = "approximate"  # how the note of metrics of grouped rows begins, also in the files of 0.6


def write_performance(run: Path) -> None:
    """Write `performance.csv` into a run folder, if its study has a validation."""
    study = load_study(run)
    if study is not None and study.validations:
        write_text_file(csv_text([COLUMNS, *_list_rows(study)]), run / FILE)


def _list_rows(study: Study) -> Iterator[tuple[object, ...]]:
    """Yield the rows. `site` is empty for all sites together, and a withheld value is an empty cell."""
    for validation in sort_validations(study):
        named = [("", validation.pooled)]
        named += [(name_site(study, number), each) for number, each in sorted(validation.by_site.items())]
        names = list_measures(each for _, each in named) or [""]  # one row then says why there is no metric
        for site, found in named:
            for name in names:
                value = found.measures.get(name)
                bounded = (None, None, None) if value is None else (value.value, value.lower, value.upper)
                has_note = value is None or found.note.startswith(_APPROXIMATE)
                yield validation.design, site, found.rows, found.events, name, *bounded, found.note if has_note else ""
        for number, gain in sorted(validation.gains.items()):
            value, note = gain.difference, f"{gain.verdict}: {gain.note}" if gain.note else gain.verdict
            numbers = (None, None, None, note) if value is None else (value.value, value.lower, value.upper, note)
            yield validation.design, name_site(study, number), None, None, f"{gain.measure}_gain", *numbers
