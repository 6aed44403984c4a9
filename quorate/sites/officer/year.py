"""The register of a site's training runs in one year, for its data protection officer."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import datetime

from quorate.core import units
from quorate.core.files import quote_path
from quorate.runs.report import officer_page as page
from quorate.runs.report.officer_page import Cell, number
from quorate.sites.disclosure.exit_gate import ENCRYPTED_ROWS
from quorate.sites.officer.exposure import describe_epsilon, describe_readable
from quorate.sites.officer.processing import Processing, is_sent_in_year, parse_timestamp, total_bytes
from quorate.sites.officer.site_sections import Subject, render_message_summary, who_refused

_UNRECORDED = (
    "This site has also taken part in trainings that are not recorded here, for example by the command quorate"
    " federation join. Only their folders are known:"
)


def year_page(subject: Subject, chosen: Sequence[Processing], year: int, reference: str) -> str:
    """Render the HTML register of a year's training runs.

    Args:
        chosen: the training runs of this year.
        reference: sentence that says where all messages are listed.
    """
    took_part = [each for each in chosen if each.took_part]
    others = [each for each in chosen if not each.took_part]
    messages = [each for found in took_part for each in found.messages if is_sent_in_year(each, year)]
    refused = sum(each.training.state == "refused" for each in others)
    summary = (
        f"In {year}, this site took part in {number(len(took_part), 'training')}, and refused {refused}. It sent"
        f" {number(len(messages), 'message')} with {units.size(total_bytes(messages))}."
    )
    if any(ENCRYPTED_ROWS in each.get("protection", ()) for each in messages):
        summary += " Among them were this site's rows, encrypted."
    parts = [
        page.section("In short", page.paragraph(summary), page.paragraph(subject._describe_promise())),
        subject.gaps(),
        subject.responsibility(),
        page.section("Trainings that used this site's data", *_register(subject, took_part)),
        page.section("Trainings that did not use this site's data", _unused_trainings_table(others)),
        page.section("Epsilon by month", _epsilon_by_month(subject, took_part, year), subject.limits()),
        page.section(
            "What left this site", render_message_summary(messages), page.paragraph(reference if messages else "")
        ),
    ]
    return page.page(f"Register of trainings in {year}", f"Records of processing at {subject.name}", parts)


def _register(subject: Subject, took_part: Sequence[Processing]) -> list[str]:
    """Render a table of the training runs that the site took part in, and the commands that show their details."""
    if not took_part:
        return [page.paragraph("None."), subject.render_unrecorded_runs(_UNRECORDED)]
    heads = ("Training", "When", "Data", "Server can read", "Sent", "Epsilon at most", "State")
    names = Counter(each.training.name for each in took_part)
    unique = [each.training.name if names[each.training.name] == 1 else each.training.id for each in took_part]
    command = f"quorate federation report {quote_path(subject.site.home.absolute())} --training"
    return [
        page.table(heads, [_row(each, subject.compute_epsilon(each.training.id)) for each in took_part], "small"),
        page.paragraph("These commands write a page with the details of each training:"),
        page.commands([f"{command} {quote_path(each)}" for each in unique]),
        subject.render_unrecorded_runs(_UNRECORDED),
    ]


def _row(found: Processing, epsilon: float | None) -> tuple[Cell, ...]:
    """Return the register's table row for one training run."""
    training = found.training
    people = "" if training.people is None else f", {number(training.people, 'person')}"
    return (
        f"{training.name}\npurpose: {training.purpose or 'none is stated'}",
        page.period(training.started, found.end),
        f"{units.count(training.rows)} rows{people}\n{', '.join(training.columns)}",
        describe_readable(found),
        f"{number(len(found.messages), 'message')}, {units.size(total_bytes(found.messages))}",
        "no limit" if epsilon is None else describe_epsilon(found, epsilon),
        training.state if found.end else "goes on",
    )


def _unused_trainings_table(others: Sequence[Processing]) -> str:
    """Render a table of the training runs that did not use the site's data, with the reasons."""
    rows = [
        (
            each.training.name,
            page.day(each.training.decided or each.training.offered),
            each.training.purpose or "none is stated",
            _why_not_started(each),
        )
        for each in others
    ]
    return page.table(("Training", "When", "Purpose", "Why"), rows) if rows else page.paragraph("None.")


def _why_not_started(found: Processing) -> str:
    training = found.training
    if training.state == "refused":
        return f"{who_refused(found)}: {page.strip_recipe_details(training.why)}"
    return "The server has cancelled it." if training.state == "cancelled" else "It has not begun yet."


def _epsilon_by_month(subject: Subject, took_part: Sequence[Processing], year: int) -> str:
    """Render a bar chart of the largest epsilon among the training runs that began in each month."""
    months = {f"{datetime(year, month, 1):%B}": 0.0 for month in range(1, 13)}
    for each in took_part:
        start = parse_timestamp(each.training.started)
        if start is not None and start.year == year:
            months[f"{start:%B}"] = max(months[f"{start:%B}"], subject.compute_epsilon(each.training.id) or 0.0)
    note = (
        "Each bar is the largest epsilon of a single training run that began in that month. The table shows the"
        " combined epsilon of all runs."
    )
    return (page.bars(months) if any(months.values()) else "") + page.paragraph(note)
