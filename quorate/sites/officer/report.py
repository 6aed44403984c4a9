"""Write the report for a site's data protection officer: on one training run, or the register of a year.

It contains what Articles 30(1) and 35(7) of the GDPR ask for, as far as it was recorded or stated by the site.
"""

from __future__ import annotations

import csv
import hashlib
import io
import re
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from quorate.core.terminal import escape_line
from quorate.runs.report.officer_page import require_html
from quorate.runs.report.page import write_text_file
from quorate.runs.report.table_file import as_text
from quorate.sites.officer.processing import Processing, is_sent_in_year, list_processings
from quorate.sites.officer.site_sections import load_subject
from quorate.sites.officer.training import training_page
from quorate.sites.officer.year import year_page


def write(home: Path, training: str = "", year: int | None = None, to: Path | None = None) -> tuple[Path, Path]:
    """Write the HTML report and, next to it, a CSV list of all messages that have left the site; return both paths.

    Args:
        home: the site's home folder.
        training: name of the training run to report on; "": the register of a year.
        year: the year of the register; None: this year.
        to: the HTML file; None: one in the current folder.

    Raises:
        QuorateError: if there is no such training or home, or a file can't be written.
    """
    subject = load_subject(home)
    found = list_processings(subject.site)
    if training:
        wanted = subject.site.find_training(training)
        chosen = [each for each in found if each.training.id == wanted.id]
        to = to or Path(f"report-{re.sub(r'[^A-Za-z0-9_-]+', '-', wanted.name)[:80]}.html")
    else:
        year = year or datetime.now(UTC).year
        chosen = [each for each in found if each.is_in(year)]
        to = to or Path(f"report-{year}.html")
    require_html(to)
    beside = to.with_name(f"{to.stem}-messages.csv")  # not STEM.csv, which may be the site's table
    listed = _messages_csv(chosen, None if training else year)
    digest = hashlib.sha256(listed.encode()).hexdigest()
    reference = f"The file {beside.name} lists each message with its fingerprint. Its own fingerprint: {digest}"
    if training:
        text = training_page(subject, chosen[0], reference)
    else:
        assert year is not None
        text = year_page(subject, chosen, year, reference)
    return write_text_file(text, to), write_text_file(listed, beside)


def _messages_csv(chosen: Sequence[Processing], year: int | None) -> str:
    """Return the messages that the chosen training runs have sent as CSV, only those of `year` if it is given."""
    text = io.StringIO()
    file = csv.writer(text, lineterminator="\n")
    recorded = any("protection" in each for found in chosen for each in found.messages)  # not by version 0.3
    described = any("content" in each for found in chosen for each in found.messages)
    more = ["people", "protection"] * recorded + ["content"] * described
    file.writerow(["time", "training", "round", "kind", "bytes", "sha256", "numbers", *more])
    for found in chosen:
        for each in found.messages:
            if year is None or is_sent_in_year(each, year):
                facts = (str(each.get(key, "")) for key in ("round", "kind", "bytes", "sha256"))
                numbers = " ".join(f"{name}={value}" for name, value in each.get("numbers", {}).items())
                gate = [str(each.get("people") or ""), ", ".join(each.get("protection", ()))] * recorded
                gate += [str(each.get("content", ""))] * described
                cells = (str(each.get("time", "")), found.training.name, *facts, numbers, *gate)
                file.writerow(as_text(escape_line(cell)) for cell in cells)
    return text.getvalue()
