"""What a study's tables withhold, for other outputs of a run that count the same rows."""

from __future__ import annotations

from quorate.statistics.results import Study


def withholds_classes(study: Study | None) -> bool:
    """Return whether a table of the training rows withholds how many of a site's rows have an outcome."""
    if study is None:
        return False
    if study.cohort is not None:
        cells = [cell for row in study.cohort.rows if row.variable == study.target for cell in row.cells]
        if any(cell.count is None for cell in cells):
            return True
    shown = [site for each in study.validations if not each._is_of_test_rows for site in each.by_site.values()]
    return study.event is not None and any(each.events is None for each in shown)
