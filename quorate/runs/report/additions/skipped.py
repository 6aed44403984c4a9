"""Damaged samples that a run has left out."""

from __future__ import annotations

from collections.abc import Iterator

from quorate.runs.report.markup import macros
from quorate.runs.report.run_record import RunRecord


def tables(record: RunRecord) -> Iterator[str]:
    """Yield an HTML table with the number of damaged samples, and the first few of them."""
    rows = [
        [name, *(str(found.get(key)) for key in ("count", "of", "first"))]
        for name, found in record.facts["skipped"].items()
    ]
    yield str(
        macros().table_section("Damaged samples", ("data", "left out", "of", "the first ones"), rows, kind="text")
    )
