"""The report section on which strategies the program `auto` chose, and why it changed them."""

from __future__ import annotations

from collections.abc import Iterator

from quorate.runs.report.markup import macros
from quorate.runs.report.run_record import RunRecord


def tables(record: RunRecord) -> Iterator[str]:
    """Yield an HTML table of each chosen strategy with the step at which it began."""
    rows = []
    for each in record.facts["choice"]:
        rows.append([str(each["step"]), each["way"]])
        if "work" in each:
            rows.append(["in all", each["work"]])
    yield str(macros().table_section("Choices of the program", ("from step", "strategy and reason"), rows, kind="text"))
