"""HTML building blocks of the printable pages for a data protection officer. Text arguments are escaped."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

from markupsafe import Markup

from quorate.core import units
from quorate.core.errors import QuorateError
from quorate.core.terminal import escape_controls
from quorate.core.version import VERSION
from quorate.runs.report.markup import Styled, macros
from quorate.runs.report.page import render_page

Cell = str | None
"""The text of a table cell, with line breaks preserved; None: missing, to be filled in by the site."""

_LONG = 20  # characters of a word that may be broken, as it would take the room of other columns
_PARTS = "runs/report/templates/officer_parts.html"
MISSING = "missing: please fill in"
TERMS = {
    "training": "Several organisations train one model together. A computer at each one learns from its data, and"
    " sends messages to a server.",
    "model": "A program that has learnt from examples how to estimate something. It consists of many numbers.",
    "site": "An organisation that takes part in trainings with its own data. Also called client.",
    "server": "The computer that adds up what the sites send, and returns the improved model to them.",
    "round": "One cycle of a training: the sites receive the model, improve it with their own data, and send updates.",
    "update": "What a site sends in a round: how the numbers of the model should change. It can reveal something"
    " about the data.",
    "key holder": "A site that helps to reveal the sum of all updates, but no single one.",
    "secure aggregation": "Sites encrypt their updates so that the server can read only the sum of all of them.",
    "differential privacy": "Random numbers (noise) are mixed into what is learnt, so that nobody can be sure whether"
    " a certain row was among the data. Its strength is called epsilon.",
    "epsilon": "How much a result may reveal about a single row at most: the smaller, the better. At 1, the row makes"
    " any result at most 3 times as likely; at 3, 20 times; at 10, 22,000 times. Very rarely, it is more. The"
    " epsilons of several trainings add up, at most.",
    "delta": "How rarely epsilon may fail to hold. 1e-05 means once in 100,000 times.",
    "party": "Another word for a site.",
    "fingerprint": "64 digits and letters that are computed from a file or message (SHA-256). If a single character"
    " changes, so does the fingerprint. It proves later what was sent, without a copy of it.",
}
"""Technical terms, explained for people without technical knowledge."""


def escape_html(text: object) -> str:
    """Escape a text for HTML, keeping its line breaks."""
    return str(_to_markup(text))


def _to_markup(text: object) -> Markup:
    """Return a text as escaped `Markup`, with its line breaks kept."""
    return Markup("<br>").join(escape_controls(str(text)).split("\n"))


def require_html(to: Path) -> None:
    """Reject an output path that does not end in `.html` or `.htm`.

    Raises:
        QuorateError: if it does not; the hint suggests a valid name.
    """
    if to.suffix not in (".html", ".htm"):
        raise QuorateError(f"the report is an HTML file, but `{to}` does not end in .html", f"--out {to.stem}.html")


def strip_recipe_details(text: str) -> str:
    """Remove backticks, and parentheses that name recipe settings, from a message for non-technical readers."""
    return re.sub(r" \([^()]*`[^()]*\)", "", text).replace("`", "")


def paragraph(text: str) -> str:
    """Render a text as an HTML paragraph; "" if it is empty."""
    return str(macros().paragraph(_to_markup(text))) if text else ""


def commands(lines: Sequence[str]) -> str:
    """Render shell commands as HTML."""
    return str(macros().commands(lines))


def warning(text: str) -> str:
    """Render a text as a highlighted HTML warning; "" if it is empty."""
    return str(macros(_PARTS).warning(_to_markup(text))) if text else ""


def section(title: str, *parts: str) -> str:
    """Render an HTML section with a title; `parts` are already HTML."""
    return str(macros().section(_to_markup(title), Markup("".join(parts))))


def numbered_list(items: Sequence[str]) -> str:
    """Render steps, which are already HTML, as a numbered list."""
    return str(macros(_PARTS).steps(map(Markup, items)))


def table(heads: Sequence[str], rows: Sequence[Sequence[Cell]], kind: str = "") -> str:
    """Render rows of texts as an HTML table.

    Args:
        kind: the table's style. "facts": the first column labels the others; "small": many columns.
    """
    cells = [[_cell(text) for text in row] for row in rows]
    return str(macros().table([_to_markup(head) for head in heads], cells, f"text {kind}"))


def _cell(text: Cell) -> str | Styled:
    """Render a table cell, marking missing values and words that are long enough to be broken."""
    if text is None:
        return Styled(MISSING, "missing")
    long = any(len(word) > _LONG for word in re.split(r"[\s-]", text))
    return Styled(_to_markup(text), "long") if long else _to_markup(text)


def bars(values: Mapping[str, float]) -> str:
    """Render named values as an HTML bar chart."""
    most = max([*values.values(), 1e-9])
    rows = [(_to_markup(name), 100 * value / most, units.plain(value)) for name, value in values.items()]
    return str(macros(_PARTS).bars(rows))


def terms(body: str) -> str:
    """Render a glossary section with the technical terms that occur in `body`."""
    text = body.lower()
    used = [(name.capitalize(), meaning) for name, meaning in TERMS.items() if name in text]
    return section("Terms", table((), used, "facts"))


def page(title: str, lead: str, parts: Sequence[str], annex: str = "") -> str:
    """Render a whole HTML page, with a glossary and a footer.

    Args:
        title, lead: plain text.
        parts, annex: HTML.
    """
    now = datetime.now(UTC)
    body = "\n".join(each for each in parts if each)
    foot = f"Written by Quorate {VERSION} on {day(now.isoformat())} at {now:%H:%M}, from what this site has recorded."
    foot += " All times are in UTC (coordinated universal time). This page is not legal advice."
    lead += ". Technical terms are explained at the end."
    values = {
        "heading": _to_markup(title),
        "lead": _to_markup(lead),
        "content": Markup(body + terms(body)),
        "foot": foot,
    }
    return render_page(title, "runs/report/templates/officer_page.html", charts=False, annex=Markup(annex), **values)


def parse_timestamp(text: str) -> datetime | None:
    """Parse a stored ISO timestamp, as UTC if it has no time zone; None if it is empty or invalid."""
    try:
        found = datetime.fromisoformat(text)
    except ValueError:
        return None
    return found if found.tzinfo else found.replace(tzinfo=UTC)


def day(time: str) -> str:
    """Format a stored ISO timestamp as a date, such as "1 May 2026"; "" if it is empty or invalid."""
    found = parse_timestamp(time)
    return "" if found is None else f"{found.day} {found:%B %Y}"


def day_and_time(time: str) -> str:
    """Format a stored ISO timestamp as a date and time; "" if it is empty or invalid."""
    found = parse_timestamp(time)
    return "" if found is None else f"{day(time)}, {found:%H:%M}"


def period(start: str, end: str) -> str:
    """Format the time span between two stored timestamps; "since ..." if `end` is empty."""
    if not end:
        return f"since {day_and_time(start)}"
    if day_and_time(start) == day_and_time(end):
        return day_and_time(start)
    if day(start) == day(end):
        first, last = parse_timestamp(start), parse_timestamp(end)
        return f"{day(start)}, {first:%H:%M} to {last:%H:%M}"
    return f"{day_and_time(start)} to {day_and_time(end)}"


def number(amount: int, what: str) -> str:
    """Format a count with its noun, such as "1 row" or "1,200 rows"."""
    plural = "people" if what == "person" else f"{what}s"
    return f"{units.count(amount)} {what if amount == 1 else plural}"
