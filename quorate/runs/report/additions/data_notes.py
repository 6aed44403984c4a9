"""What the data hold, and what was assumed or left out where they were read."""

from __future__ import annotations

from collections.abc import Iterator

from quorate.runs.report.markup import macros
from quorate.runs.report.run_record import RunRecord


def tables(record: RunRecord) -> Iterator[str]:
    """Yield the notes."""
    yield str(macros().section("Data", macros().bullets(record.facts["data_notes"])))
