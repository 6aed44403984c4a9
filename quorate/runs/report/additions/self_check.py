"""The report section on the self-check, which compares with plain PyTorch before the first step."""

from __future__ import annotations

from collections.abc import Iterator

from quorate.runs.report.markup import macros
from quorate.runs.report.run_record import RunRecord


def tables(record: RunRecord) -> Iterator[str]:
    """Yield the HTML section with the findings of the self-check."""
    if not record.is_regression:  # it takes no steps to compare
        yield str(macros().section("Self-check", macros().bullets(record.facts["self_check"]["lines"])))
