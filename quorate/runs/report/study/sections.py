"""Read a run's `study.json`, and render its sections."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

from markupsafe import Markup
from pydantic import ValidationError

from quorate.core.errors import DataError
from quorate.runs.report.markup import NOTEBOOK, macros, render
from quorate.runs.report.run_record import RunRecord
from quorate.runs.report.study import coefficients, cohort, curves, details, summary, validation
from quorate.runs.report.study.measures import MOST_SITES, sort_validations
from quorate.runs.report.table import Cell
from quorate.statistics.results import FILE, Regression, Study, read_study


class StudySections(NamedTuple):
    """The title of a study, and the HTML of its sections."""

    title: str
    body: Markup


def load_study(run: Path) -> Study | None:
    """Read the study in a run folder's `study.json`; None if there is none.

    Raises:
        DataError: If the file can't be read, or is damaged.
    """
    path, hint = run / FILE, "repeat the run, or copy its folder again"
    try:
        study = read_study(run)
    except OSError as error:
        raise DataError(f"`{path}` can't be read: {error.strerror}") from error
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(map(str, first["loc"]))
        raise DataError(f"`{path}` is damaged: {f'`{where}`: ' * bool(where)}{first['msg']}", hint) from error
    table = None if study is None else study.cohort
    if table is not None and any(len(row.cells) != len(table.columns) for row in table.rows):
        raise DataError(f"`{path}` is damaged: a row of the cohort needs a cell for each column", hint)
    return study


def render_sections(record: RunRecord) -> StudySections | None:
    """Return the sections on a run's study; None if it has none."""
    study = load_study(record.folder)
    if study is None:
        return None
    validations = sort_validations(study)
    values: dict[str, Any] = {
        "warnings": summary.list_warnings(study, record.facts.get("data_warnings")),
        "findings": summary.list_findings(study),
        "notes": [summary.as_sentence(each) for each in study.notes],
        "selection": details.build_selection(study),
        "details": details.build_sections(study),
        "survival": curves.draw_survival(study),
        "survival_tables": curves.build_survival_tables(study),
        "survival_notes": curves.list_survival_notes(study),
        "overview": validation.build_overview(study),
        "thresholds": validation.describe_thresholds(study),
        "validations": [validation.build_section(study, each) for each in validations],
        "gains": [validation.build_gains(study, each) for each in validations if 0 < len(each.gains) <= MOST_SITES],
        "methods": summary.describe_methods(study, record),
    }
    if study.cohort is not None:
        tables = cohort.build_tables(study, study.cohort)
        values |= {"cohort": tables, "cohort_notes": cohort.list_notes(study.cohort, tables)}
    if (regression := study.regression) is not None:
        forest = coefficients.build_forest(study, regression)
        values |= {"effects": forest, "effects_meaning": coefficients.describe_effects(study, regression)}
        values |= {"effects_notes": coefficients.list_notes(regression, forest)}
    return StudySections(_name_study(study), Markup(render("runs/report/templates/study.html", **values)))


def sketch_regression(study: Study, regression: Regression) -> str:
    """Return the coefficients, the warnings and the main results as HTML for a notebook."""
    forest, rows, variable = coefficients.build_forest(study, regression), [], ""
    for row in forest.rows:
        if row.kind == "heading":
            variable = row.label
        else:
            label = f"{variable}: {row.label}" if row.kind == "member" else f"{row.label}, {row.detail}"
            rows.append([Cell(text) for text in (label, *row.cells)])
    notes = [
        *summary.list_warnings(study),
        *coefficients.list_notes(regression, forest)[1:],
        *summary.list_findings(study),
    ]
    return str(
        macros(NOTEBOOK).table(_name_study(study), forest.heads, rows, [each.replace("`", "") for each in notes])
    )


def _name_study(study: Study) -> str:
    """Return a study's title, from its regression family, if any, and its target."""
    kind = "Study" if study.regression is None else f"{summary.FAMILIES[study.regression.family]} regression"
    return f"{kind} of {study.outcome or study.target}"
