"""The report on a withdrawn consent: which training runs used the data, what to delete, and what remains."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import date
from pathlib import Path

from quorate.core.errors import DataError, QuorateError
from quorate.core.files import file_sha256, quote_path
from quorate.runs.report import officer_page as page
from quorate.runs.report.officer_page import number
from quorate.runs.report.page import write_text_file
from quorate.sites.home.site import Site
from quorate.sites.officer.exposure import describe_epsilon
from quorate.sites.officer.processing import Processing, list_processings
from quorate.sites.officer.site_sections import Subject, load_subject

_SHOWN = 20  # rows of a file that are named
_UNRECORDED = "Trainings of which only a folder is known may have used the data, too. Step 3 holds for these folders:"
_KEPT = "trainings, events.jsonl, sent.jsonl and privacy.jsonl"


def write(home: Path, day: str, person: str = "", to: Path | None = None) -> Path:
    """Write the page on a withdrawn consent, and return its path.

    Args:
        home: the site's home folder.
        day: the day on which consent was withdrawn, such as "2026-05-01".
        person: the value that identifies this person in a column of the site's tables; "": all data of the site.
        to: the HTML file; None: one in the current folder.

    Raises:
        QuorateError: if `day` is not a valid date, or the file can't be written.
    """
    try:
        withdrawn = date.fromisoformat(day)
    except ValueError as error:
        raise DataError(f"`{day}` is not a valid date", "--withdrawn 2026-05-01") from error
    to = to or Path(f"withdrawn-{withdrawn}.html")
    page.require_html(to)
    subject = load_subject(home)
    site = subject.site
    used = [each for each in list_processings(site) if each.took_part]
    column = "" if subject.rules is None else subject.rules.person
    rows = _find_person_rows(used, person, column) if person else {}
    found = [(each, _was_person_included(each, rows) if person else "yes") for each in used]
    affected = [each for each, contained in found if contained != "no"]
    learnt = [each for each in affected if each.has_sent_updates or not each.end]
    whose = f"the person “{person}”" if person else "a person, or of the whole site"
    shown = page.day(day)
    parts = [
        page.section("In short", page.paragraph(_summary(learnt, withdrawn))),
        page.section(
            "1. Which trainings used the data",
            *_trainings_section(found, withdrawn, person),
            subject.render_unrecorded_runs(_UNRECORDED),
        ),
        page.section("2. Stop the use", *_stop_use_section(site, affected, rows, person)),
        page.section("3. Delete", *_deletion_section(site, affected)),
        page.section("4. What remains", *_remaining_models_section(subject, learnt)),
        page.section("5. Retrain, if the models must forget the data", *_retraining_section(learnt)),
    ]
    lead = f"For the data of {whose}, at {subject.name}"
    return write_text_file(page.page(f"Consent withdrawn on {shown}", lead, parts), to)


def _find_person_rows(used: Sequence[Processing], person: str, column: str) -> dict[str, list[str]]:
    """Return where a person currently appears in each file that training runs have read and that still exists."""
    files = dict.fromkeys(name for each in used for name in each.training.files)
    return {name: _find_person_in_file(Path(name), person, column) for name in files if Path(name).is_file()}


def _find_person_in_file(path: Path, person: str, column: str) -> list[str]:
    """Return "row R, column C" for each cell of a table file that equals `person`; [] if the file can't be read."""
    from quorate.tasks.columns.files import read

    try:
        table = read(path)
    except QuorateError:
        return []
    names = [table.columns.resolve_name(column)] if column and table.columns.has(column) else list(table.columns)
    return [
        f"row {table.place(row)}, column {name}"
        for name in names
        for row in (table.columns[name].as_text().str.strip_chars() == person.strip()).fill_null(False).arg_true()
    ]


def _was_person_included(found: Processing, rows: Mapping[str, Sequence[str]]) -> str:
    """Return whether a training run used a person's rows: "yes", "no" or "unknown"."""
    files = found.training.files
    unchanged = [
        name for name, digest in files.items() if name in rows and digest and file_sha256(Path(name)) == digest
    ]
    if any(rows[name] for name in unchanged):
        return "yes"
    return "no" if files and len(unchanged) == len(files) else "unknown"


def _summary(learnt: Sequence[Processing], withdrawn: date) -> str:
    """Return sentences on how many training runs may have used the data, and whether after the withdrawal."""
    if not learnt:
        return "No recorded model has learnt from these data. Only steps 1 to 3 are left to do."
    later = sum(each.is_after(withdrawn) for each in learnt)
    when = f"{later} of them also after" if 0 < later < len(learnt) else "also after" if later else "but only before"
    text = f"{number(len(learnt), 'training')} may have learnt from these data, {when} the consent was withdrawn"
    return f"{text}. What was learnt can't be taken out of a model. This page says what can be done, in five steps."


def _trainings_section(found: Sequence[tuple[Processing, str]], withdrawn: date, person: str) -> list[str]:
    """Render the HTML table that says whether and when each training run used the data."""
    said = {
        "yes": "yes",
        "no": "no: its files are unchanged, and do not contain this person",
        "unknown": "assume so: its files have changed since, so that nobody can tell",
    }
    rows = [
        (
            f"{each.training.name}\nfor: {each.training.purpose or 'no purpose stated'}",
            page.period(each.training.started, each.training.ended),
            said[contained] + ("" if each.has_sent_updates else "\n(nothing that it learnt has left this site)"),
            "after the withdrawal, too" if each.is_after(withdrawn) else "before the withdrawal",
        )
        for each, contained in found
    ]
    if not rows:
        return [page.paragraph("None is recorded.")]
    note = "" if person else "A person's data were in all of these trainings, if they were in the site's files then."
    return [page.table(("Training", "When", "Used the data", "Before or after"), rows), page.paragraph(note)]


def _stop_use_section(
    site: Site, affected: Sequence[Processing], rows: Mapping[str, Sequence[str]], person: str
) -> list[str]:
    """Render the HTML steps that stop further use of the data."""
    files = dict.fromkeys(name for each in affected for name in each.training.files)
    where = [(name, _describe_rows_to_delete(rows.get(name), person)) for name in files]
    running = [each.training.name for each in affected if each.training.state in ("training", "accepted")]
    steps = [
        page.escape_html("Delete the rows from the site's files. The next training run reads the files again.")
        + (page.table(("File", "Rows to delete"), where) if where else ""),
        page.escape_html("Delete them from copies and backups of these files, as your own rules say."),
    ]
    if running:
        steps.insert(
            1,
            page.escape_html(
                f"Still going on: {', '.join(running)}. End the process quorate federation attend before you delete the"
                " rows, and start it again afterwards."
            ),
        )
    if not person:
        steps.append(
            page.escape_html(
                "If the whole site withdraws, end the process quorate federation attend for good, and let the server's"
                " operator revoke this site:"
            )
            + page.commands([f"quorate federation revoke FEDERATION {quote_path(site.setup.client or 'NAME')}"])
        )
    return [page.numbered_list(steps)]


def _describe_rows_to_delete(places: Sequence[str] | None, person: str) -> str:
    """Describe which rows of a file to delete; `places` is None if the file no longer exists."""
    if not person:
        return "those of the person, or the whole file"
    if places is None:
        return "this file is not there any more"
    more = f"\nand {number(len(places) - _SHOWN, 'other')}" if len(places) > _SHOWN else ""
    return "\n".join(places[:_SHOWN]) + more if places else f"none: “{person}” does not appear in it today"


def _deletion_section(site: Site, affected: Sequence[Processing]) -> list[str]:
    """Render the HTML steps that say which folders to delete, at the site and at the server."""
    folders = dict.fromkeys(str(each.folder.absolute()) for each in affected if each.folder is not None)
    names = ", ".join(dict.fromkeys(f"runs/{each.training.name}" for each in affected))
    here = (
        page.commands(list(folders))
        if folders
        else page.paragraph("No recorded folder of these training runs still exists.")
    )
    steps = [
        page.escape_html("At this site, delete these folders. They hold the trained model and the last update:") + here,
        page.escape_html(
            f"Keep the other files in {site.home.absolute()}: {_KEPT}. They hold no rows. They prove what happened, and"
            " without them later trainings could exceed this site's limits."
        ),
    ]
    memory = site.home.absolute() / "people"
    if memory.exists():
        steps.append(
            page.escape_html(
                f"Decide about {memory}. It holds a pseudonym of each person, with its key, codes of their numeric"
                " values, and the studies and categories that they were counted in. With it, a study that lacks only"
                " this person waits for your approval, because the difference from earlier results reveals the"
                " person's values. It can only be deleted as a whole, which ends this protection for everybody in"
                " earlier studies."
            )
        )
    if names:
        steps.append(
            page.escape_html(
                f"Ask the operator of the server to delete, in the folder of the queue, below {names}: the folder"
                " replies, which holds single updates, if it exists; and clients.json and study.json, which say how"
                " well the model fits each site's data."
            )
        )
    with_rows = ", ".join(f"runs/{each.training.name}" for each in affected if each.has_sent_rows)
    if with_rows:
        steps.append(
            page.escape_html(
                f"The server holds this site's rows, encrypted, in {with_rows}. Ask its operator to delete these"
                " folders, and the site that holds the keys to delete its folders of these trainings."
            )
        )
    return [page.numbered_list(steps)]


def _remaining_models_section(subject: Subject, learnt: Sequence[Processing]) -> list[str]:
    """Render the HTML section on the models that have learnt from the data, and their privacy protection."""
    if not learnt:
        return [page.paragraph("No model has learnt from these data.")]
    rows = []
    for each in learnt:
        epsilon = subject.compute_epsilon(each.training.id)
        protection = "nothing limits what it may reveal about a row"
        if epsilon is not None:
            protection = f"epsilon is at most {describe_epsilon(each, epsilon)}"
        rows.append((each.training.name, protection))
    return [
        page.paragraph(
            "The models of these trainings have learnt from the data, and so have their earlier versions and copies: at"
            " the server, at the other sites, and wherever somebody has taken them. Nothing can take that out again."
        ),
        page.table(("Model", "Protection"), rows),
    ]


def _retraining_section(learnt: Sequence[Processing]) -> list[str]:
    """Render the HTML steps for retraining the affected models without the data."""
    if not learnt:
        return [page.paragraph("That is not necessary.")]
    names = dict.fromkeys(each.training.name for each in learnt)
    return [
        page.numbered_list(
            [
                page.escape_html("First complete step 2, at each site that has data of this person."),
                page.escape_html("The operator of the server repeats the trainings. They begin without the old models:")
                + page.commands([f"quorate federation repeat QUEUE {quote_path(name)}" for name in names]),
                page.escape_html(
                    "Then the operator and all sites delete the old models: the folders of step 3, those of the old"
                    " trainings at the server, and all copies."
                ),
            ]
        )
    ]
