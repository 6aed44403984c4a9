"""The record of how a training run processed a site's data: what it used, what left the site, and safeguards."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime
from functools import cached_property
from pathlib import Path
from typing import Any

from quorate.core.errors import QuorateError
from quorate.core.files import parse_toml
from quorate.core.jsonl import read_lines
from quorate.core.settings import PrivacySettings, validate_settings
from quorate.runs.report.officer_page import parse_timestamp as parse_timestamp
from quorate.sites.disclosure.exit_gate import DERIVABLE, ENCRYPTED_ROWS, OWN_NOISE, SECURE_AGGREGATION, SERVER_NOISE
from quorate.sites.disclosure.violations import runs_code
from quorate.sites.home.site import MASKS, STATISTICS, Site, Training

AUDIT = "audit"
"""Subfolder of a run folder in which `quorate audit` stores its results for the report."""
_PARTS = "parts.jsonl"  # of an audit; see `quorate.analyses.privacy_audit.audit`
_GOING_ON = ("offered", "asked", "accepted", "training")  # states of a training that has begun, and may go on
_WITHOUT_DATA = ("keys", "shares", "survivors", "sum", "verdicts", "members", MASKS)  # kinds of messages
_NOT_ATTACKS = ("facts", "bounds")  # parts of an audit


@dataclass(frozen=True)
class Sent:
    """A summary of the messages of one kind that have left a site.

    Args:
        first, last: timestamps of the first and the last message.
    """

    kind: str
    number: int
    bytes: int
    first: str
    last: str


@dataclass(frozen=True)
class Measured:
    """The results of a leakage audit.

    Args:
        bounds: success rates of membership inference attacks: `name`, `kind`, `value`, `low` and `high`.
        leaks: (party, target) pairs for which an attack did better than guessing.
    """

    bounds: Sequence[Mapping[str, Any]]
    leaks: Sequence[tuple[str, str]]


@dataclass(frozen=True)
class Processing:
    """The processing of a site's data by one training run.

    Args:
        home: the site's home folder.
        messages: the messages that the site has sent for this training run; see `quorate.sites.home.site`.
    """

    home: Path
    training: Training
    messages: Sequence[Mapping[str, Any]]

    @property
    def took_part(self) -> bool:
        """Whether the training run has started at this site, and so may have used its data."""
        return bool(self.training.started or self.messages)

    @property
    def end(self) -> str:
        """When the training run ended at this site; "" if it is still running, or never started."""
        if not self.took_part or self.training.ended or self.training.state in _GOING_ON:
            return self.training.ended
        return max([self.training.started, *(str(each.get("time", "")) for each in self.messages)])

    @cached_property
    def _tables(self) -> dict[str, Any] | None:
        """The recipe's tables; None if the recipe can't be read."""
        try:
            return parse_toml(Site(self.home).recipe(self.training.id).read_text(encoding="utf-8"))
        except (QuorateError, OSError, ValueError):
            return None

    @cached_property
    def privacy(self) -> PrivacySettings | None:
        """The recipe's [privacy] settings; None if the recipe can't be read."""
        if self._tables is None:
            return None
        try:
            settings: PrivacySettings = validate_settings("privacy", PrivacySettings, self._tables.get("privacy", {}))
            return settings
        except (QuorateError, ValueError):
            return None

    @property
    def has_custom_code(self) -> bool:
        """Whether the recipe names code of its own, which decides what messages hold."""
        return self._tables is not None and runs_code(self._tables)

    @cached_property
    def sent(self) -> list[Sent]:
        """Summaries of the messages that have left the site, by kind."""
        kinds = dict[str, list[Mapping[str, Any]]]()
        for each in self.messages:
            kinds.setdefault(str(each.get("kind", "")), []).append(each)
        return [
            Sent(kind, len(found), total_bytes(found), found[0]["time"], found[-1]["time"])
            for kind, found in kinds.items()
        ]

    @property
    def has_sent_updates(self) -> bool:
        """Whether any message that depends on the site's data has left the site."""
        return bool(self._messages_with_data)

    @property
    def _messages_with_data(self) -> list[Mapping[str, Any]]:
        """All messages except keys, and notes that an answer stays at the site."""
        others = [each for each in self.messages if each.get("kind") not in (*_WITHOUT_DATA, "train")]
        return self.updates + [each for each in others if not each.get("numbers", {}).get("withheld")]

    @property
    def has_sent_rows(self) -> bool:
        """Whether the site's rows have left it, encrypted."""
        return self.count_protected(ENCRYPTED_ROWS) > 0

    @property
    def has_revealed_sums(self) -> bool:
        """Whether the server has read this site's own sums of a statistic, or can derive them."""
        contents = [each.get("content", "") for each in self.statistics]
        return any(DERIVABLE in each or "reads this site's own sums" in each for each in contents)

    def count_without_noise(self) -> int:
        """Return the number of messages that the exit gate has recorded as resting on people, and having no noise."""
        about_people = [each for each in self._messages_with_data if each.get("people")]
        return sum(not {OWN_NOISE, SERVER_NOISE}.intersection(each.get("protection", ())) for each in about_people)

    @property
    def updates(self) -> list[Mapping[str, Any]]:
        """The updates of the model that have left the site."""
        return [each for each in self.messages if each.get("kind") == "train"]

    @property
    def statistics(self) -> list[Mapping[str, Any]]:
        """The answers to queries for statistics that have left the site."""
        answers = [each for each in self.messages if each.get("kind") == STATISTICS]
        return [each for each in answers if not each.get("numbers", {}).get("withheld")]

    @property
    def is_recorded(self) -> bool:
        """Whether the exit gate has recorded what protects each message; not in a home of version 0.3."""
        return all("protection" in each for each in self.messages)

    def count_protected(self, protection: str) -> int:
        """Return the number of updates that had a protection; see `quorate.sites.disclosure.exit_gate`."""
        return sum(protection in each.get("protection", ()) for each in self.updates)

    @property
    def is_masked(self) -> bool:
        """Whether secure aggregation has hidden all updates from the server."""
        if self.is_recorded and self.updates:
            return self.count_protected(SECURE_AGGREGATION) == len(self.updates)
        return self.privacy is not None and bool(self.privacy.secure_aggregation)

    @property
    def folder(self) -> Path | None:
        """The folder of the run at this site, which holds its state and the model; None if there is none."""
        folder = self.home / self.training.run
        return folder if self.training.run and folder.is_dir() else None

    @property
    def model(self) -> Path | None:
        """The folder of the trained model; None if there is none."""
        folder = self.folder
        return folder / "model" if folder is not None and (folder / "model" / "run.json").exists() else None

    @cached_property
    def measured(self) -> Measured | None:
        """The results of `quorate audit`, if they are stored in the run folder."""
        lines = [] if self.folder is None else read_lines(self.folder / AUDIT / _PARTS)
        parts = {each["part"]: each["found"] for each in lines if each.get("key") == lines[-1].get("key")}
        if "bounds" not in parts:
            return None
        attacks = [found for name, part in parts.items() if name not in _NOT_ATTACKS for found in part]
        leaks = dict.fromkeys((each["party"], each["target"]) for each in attacks if each["leaks"])
        return Measured(parts["bounds"], list(leaks))

    def is_in(self, year: int) -> bool:
        """Return whether the training run was decided on, or was active, in the given year."""
        training = self.training
        begin = parse_timestamp(training.started or training.decided or training.offered)
        if begin is None:
            return False
        end = parse_timestamp(self.end) or (datetime.now(UTC) if self.took_part else begin)
        return begin.year <= year <= end.year

    def is_after(self, day: date) -> bool:
        """Return whether the training run has not ended, or ended after the given day."""
        end = parse_timestamp(self.end)
        return end is None or end.date() > day


def list_processings(site: Site) -> list[Processing]:
    """Return the `Processing` record of each of a site's training runs, in the order in which they were offered."""
    messages = dict[str, list[Mapping[str, Any]]]()
    for each in site.sent_messages():
        messages.setdefault(str(each.get("training", "")), []).append(each)
    return [Processing(site.home, each, messages.get(each.id, [])) for each in site.trainings()]


def unrecorded_runs(site: Site) -> Iterator[Path]:
    """Yield the site's run folders that no training record refers to, such as those of `quorate federation join`."""
    known = {each.run for each in site.trainings()}
    for each in sorted(site.home.glob("[0-9a-f]" * 32)):
        if each.is_dir() and each.name not in known:
            yield each


def total_bytes(messages: Sequence[Mapping[str, Any]]) -> int:
    """Return the total size of the messages, in bytes."""
    return sum(int(each.get("bytes", 0)) for each in messages)


def is_sent_in_year(message: Mapping[str, Any], year: int) -> bool:
    """Return whether a message was sent in a year."""
    sent = parse_timestamp(str(message.get("time", "")))
    return sent is not None and sent.year == year
