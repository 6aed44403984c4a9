"""The report section on the data: their content, and what was assumed or left out when they were read."""

from __future__ import annotations

from collections.abc import Iterator

from quorate.runs.report.markup import macros
from quorate.runs.report.run_record import RunRecord


def tables(record: RunRecord) -> Iterator[str]:
    """Yield the HTML section with the notes on the data."""
    yield str(macros().section("Data", macros().bullets(record.facts["data_notes"])))
