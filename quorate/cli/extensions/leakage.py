"""`quorate compare --leakage`: what the compared runs reveal about their training data."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from quorate.analyses import leakage_report as drawing
from quorate.analyses.leakage import AUDITS
from quorate.analyses.leakage import leakage as audited
from quorate.analyses.leakage_report import Leakage
from quorate.cli.options import err_console, out_console, progress_bar
from quorate.runs.recorder import Progress
from quorate.runs.report.run_record import load

_PARTS = 1000  # of the progress bar of an audit


def leakage(folders: Sequence[Path], data: Path | None, fresh: bool = False) -> list[Leakage]:
    """Run a leakage audit on each run, and print what it reveals about its training data."""
    err_console.print(f"audits in `{AUDITS}`", markup=False)
    found, records = [], [load(each) for each in folders]
    try:
        for folder in folders:
            with progress_bar(_PARTS, label=f"audit of {folder.name}") as bar:
                found.append(audited(folder, data, partial(_update_progress_bar, bar), fresh))
    except KeyboardInterrupt:
        again = " ".join(["quorate compare", *map(str, folders), "--leakage"])
        err_console.print(f"stopped; `{again}` continues the audits", markup=False)
        raise SystemExit(130) from None
    out_console.print(drawing.table(records, found))
    for note in drawing.notes(records, found):
        err_console.print(note, markup=False)
    return found


def _update_progress_bar(bar: Progress | None, share: float) -> None:
    if bar is not None:
        bar(round(_PARTS * share), {})
