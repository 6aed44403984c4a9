"""Sections shared by the data protection officer's pages: the site's statements, sent messages and privacy budget."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from quorate.core import units
from quorate.core.errors import QuorateError
from quorate.runs.report import officer_page as page
from quorate.runs.report.officer_page import Cell
from quorate.sites.disclosure.exit_gate import ENCRYPTED_ROWS
from quorate.sites.home import rules as rule_files
from quorate.sites.home.account import Entry, compute_spent
from quorate.sites.home.promise import describe_promise
from quorate.sites.home.rules import Rules
from quorate.sites.home.site import MASKS, STATISTICS, Site
from quorate.sites.officer.processing import Processing, total_bytes, unrecorded_runs

_SAID = {
    "organisation": "Responsible organisation (controller)",
    "jointly": "Others responsible with it (joint controllers)",
    "officer": "Data protection officer",
    "contact": "Contact for the trainings",
    "legal_basis": "Legal basis",
    "people": "Whose data they are",
    "data": "Kinds of data",
    "recipients": "Organisations that receive something",
    "countries": "Countries outside the EU, and safeguards",
    "keep": "What is kept, and for how long",
    "necessity": "Why the trainings are necessary and proportionate",
}
"""Titles of the statements that only the site can provide, by their keys in `Statements`."""
_KEYS = "Keys: random numbers for secure aggregation"
_KINDS = {
    "train": "Update: what the model has learnt from this site's data",
    "columns": "Columns: their names, and the values of a column with few different ones that several people have",
    "counts": "Counts: how many rows have which values, so that all sites read their columns alike",
    "evaluate": "Quality: how well the model fits this site's data",
    "alone": "Comparison: how well a model fits that this site has trained alone",
    **dict.fromkeys(("keys", "shares", "survivors", "sum", "members", MASKS), _KEYS),
    "verdicts": "Verdicts: whether the encrypted updates of sites have passed their checks",
}
_NUMBERS = {
    "samples": "number of rows",
    "steps": "number of training steps",
    "loss": "mean error in the training",
    "weight": "share of this site in the sum",
    "value": "accuracy or mean error on test rows",
    "loss_out_of_range": "a note that the mean error in the training exceeds 10,000",
    "measure_out_of_range": "a note that the mean error on test rows exceeds 10,000",
    "rises": "",
    "withheld": "a note that the result stays here",
    "kept": "a note that the result stays here, and whether it is a finite number",
}
"""Plain descriptions of the numbers that accompany a message; "": it reveals nothing about the data."""
_TOTAL = "Total"


@dataclass(frozen=True)
class Subject:
    """The site that a page is about.

    Args:
        rules: the site's current rules; None if they can't be read.
        problem: the reason why the rules can't be read.
    """

    site: Site
    rules: Rules | None
    problem: str = ""

    @property
    def name(self) -> str:
        """The responsible organisation, or else the site's name in the federation."""
        return self.find_statement("organisation") or f"the site “{self.site.setup.client or self.site.home.name}”"

    def find_statement(self, key: str) -> Cell:
        """Return the site's statement for a key of `Statements`; None if it has not provided one."""
        if self.rules is None:
            return None
        return getattr(self.rules.report, key) or (self.rules.contact if key == "contact" else "") or None

    def _describe_promise(self) -> str:
        """Return the promise of the current rules; "" if they can't be read."""
        if self.rules is None:
            return ""
        return f"By today's rules, which may not have applied to earlier trainings: {describe_promise(self.rules)}"

    def gaps(self) -> str:
        """Return warnings about damaged records, and entries that the site still has to fill in; "" if none."""
        texts = [] if self.rules else [self.problem]
        if self.rules and (missing := [key for key in _SAID if self.find_statement(key) is None]):
            texts.append(
                f"Only your organisation can fill in what is missing on this page. Write it below [report] in"
                f" {self.site.setup.rules}, then create the page again: {', '.join(missing)}."
            )
        sent = self.site.home / "sent.jsonl"
        if sent.exists() and (lost := len(sent.read_bytes().splitlines()) - len(self.site.sent_messages())) > 0:
            texts.append(f"The list of sent messages is incomplete: {sent} has {page.number(lost, 'damaged line')}.")
        if restored := self.site.list_restorations():
            texts.append(
                f"On {page.day(restored[-1])}, this site's records were found to be older than its privacy account, as"
                " after a backup is restored. Trainings and messages from before that day may be missing or incomplete"
                " here. The total epsilon includes them."
            )
        texts += [f"The record of a training is damaged, and left out: {each}." for each in self.site.list_damaged()]
        return page.warning(" ".join(texts)) if texts else ""

    def responsibility(self, purpose: str = "") -> str:
        """Render the HTML section "Responsibility and purpose" from the site's statements.

        Args:
            purpose: the purpose of the training run; "": the page covers several runs.
        """
        rows = [(title, self.find_statement(key)) for key, title in _SAID.items() if key != "necessity"]
        first = [("Purpose of the training", purpose)] if purpose else []
        return page.section("Responsibility and purpose", page.table((), [*first, *rows], "facts"))

    @cached_property
    def _entries(self) -> list[Entry]:
        """The entries of the site's privacy account, cached because a register needs them for each training run."""
        return list(self.site.account().values())

    def limits(self) -> str:
        """Render an HTML table of the epsilon that the site has spent, by its own account, and of its limits."""
        try:
            entries, rules = self._entries, self.rules
        except QuorateError as error:
            return page.warning(page.strip_recipe_details(error.problem))
        delta = self.site.setup.delta if rules is None else rules.delta
        spent = compute_spent(entries, delta)
        limits = (None, None) if rules is None else (rules.epsilon_total, rules.epsilon_year)
        names = ("All trainings so far", "The last 365 days")
        rows = [
            (name, units.plain(used) if used else "none counted", "none" if limit is None else units.plain(limit))
            for name, used, limit in zip(names, (spent.total, spent.year), limits, strict=True)
        ]
        charged = {each.training for each in entries}
        uncharged = {each.get("training") for each in self.site.sent_messages()} - charged
        without = dict.fromkeys(each.name for each in self.site.trainings() if each.id in uncharged)
        notes = [f"This site has counted these figures itself, at a delta of {delta:g}."] if charged else []
        notes += [f"Not included, because nothing limits their epsilon: {', '.join(without)}."] if without else []
        return page.table(("", "Epsilon, at most", "Limit"), rows) + page.paragraph(" ".join(notes))

    def compute_epsilon(self, training: str) -> float | None:
        """Return the epsilon of a single training run, by the site's account; None if it has no entry there."""
        try:
            entries = [each for each in self._entries if each.training == training]
        except QuorateError:
            return None
        delta = self.site.setup.delta if self.rules is None else self.rules.delta
        return compute_spent(entries, delta).total if entries else None

    def render_unrecorded_runs(self, note: str) -> str:
        """Render `note` and the run folders that have no training record as HTML; "" if there are none."""
        folders = [str(each.absolute()) for each in unrecorded_runs(self.site)]
        return page.paragraph(note) + page.commands(folders) if folders else ""


def load_subject(home: Path) -> Subject:
    """Load a site and its rules from the site's home folder.

    Raises:
        QuorateError: if the folder is not a site's home folder.
    """
    if not (home / "trainings").is_dir():
        raise QuorateError(f"`{home}` is not the home folder of a site that attends", "name one such as `north-home`")
    site = Site(home)
    if not site.setup.rules:
        return Subject(
            site, None, "This site's rules are not known here: run `quorate federation attend` once with this version."
        )
    try:
        return Subject(site, rule_files.load(Path(site.setup.rules)))
    except QuorateError as error:
        return Subject(site, None, f"The site's rules can't be read: {page.strip_recipe_details(error.problem)}")


def who_refused(found: Processing) -> str:
    """Return the beginning of a sentence that says who refused a training run."""
    by = found.training.decided_by
    return "The site's rules do not allow it" if by in ("", "rules") else f"Refused by {by}"


def render_message_summary(messages: Sequence[Mapping[str, Any]]) -> str:
    """Render an HTML table of messages by kind, with their count, size and time span."""
    if not messages:
        return page.paragraph("No message was sent.")
    found = dict[str, list[Mapping[str, Any]]]()
    for each in messages:
        found.setdefault(describe_message_kind(each), []).append(each)
    rows = [_summary_row(kind, each) for kind, each in found.items()]
    rows += [_summary_row(_TOTAL, messages)] if len(rows) > 1 else []
    return page.table(("What", "Messages", "Size", "When"), rows)


def describe_message_kind(message: Mapping[str, Any]) -> str:
    """Describe a message's content as "name: explanation"."""
    kind = str(message.get("kind", ""))
    if ENCRYPTED_ROWS in message.get("protection", ()):
        return "Rows and update: this site's rows, encrypted, and what the model has learnt from them"
    if kind == STATISTICS:
        return f"Statistics: {message.get('content', 'not recorded')}"
    return _KINDS.get(kind, f"Others: {kind}")


def _summary_row(what: str, messages: Sequence[Mapping[str, Any]]) -> tuple[Cell, ...]:
    """Return a table row with the description, count, total size and time span of some messages."""
    times = sorted(str(each.get("time", "")) for each in messages)
    names = (name for each in messages for name, value in each.get("numbers", {}).items() if value)
    named = dict.fromkeys(filter(None, (_NUMBERS.get(name, name) for name in names)))
    beside = f"\nwith these numbers: {', '.join(named)}" if named and what != _TOTAL else ""
    size = units.size(total_bytes(messages)) if total_bytes(messages) else "only numbers"
    return what + beside, units.count(len(messages)), size, page.period(times[0], times[-1])
