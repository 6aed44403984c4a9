"""Report sections that only some runs have: each file here adds figures, or tables as HTML.

A file applies to runs that have something of its name: an entry of `run.json` or of `trace.json`, or a file in the run
folder. It defines `pictures(record)` or `tables(record)`.
"""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module
from pkgutil import iter_modules
from typing import Any

from quorate.runs.report.figures import Picture
from quorate.runs.report.run_record import RunRecord

_NAMES = sorted(each.name for each in iter_modules(__path__))


def pictures(record: RunRecord) -> Iterator[Picture]:
    """Yield the optional figures that apply to a run."""
    yield from _collect_additions(record, "pictures")


def tables(record: RunRecord) -> Iterator[str]:
    """Yield the optional HTML tables that apply to a run."""
    yield from _collect_additions(record, "tables")


def _collect_additions(record: RunRecord, what: str) -> Iterator[Any]:
    """Yield the results of the function named `what` from each addition module that applies to a run."""
    for name in _NAMES:
        if record.facts.get(name) or getattr(record.trace, name, None) or any(record.folder.glob(f"{name}*.jsonl")):
            yield from getattr(import_module(f"{__name__}.{name}"), what, lambda record: ())(record)
