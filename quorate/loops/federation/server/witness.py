"""Remembers how far each party's privacy ledger has come, over all runs, so that a party notices if it has lost it."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel, ValidationError

from quorate.core.errors import RunError
from quorate.core.files import write_atomically
from quorate.programs.rounds.messages import MOST_LEDGERS, Header, LedgerMark, Packet, Term, Update, Welcome

MARKS = "ledgers.json"
"""The file in the server's identity folder."""
_PAUSE = 1.0  # seconds between two writes


class _Marks(BaseModel):
    """The last marks of each worker, one for each place of a ledger."""

    format: int = 1
    workers: dict[int, list[LedgerMark]] = {}


class Witness:
    """Reads the marks in the workers' packets, and gives them back in each welcome."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._has_news = False
        self._due = 0.0
        try:
            self._marks = _Marks.model_validate_json(file.read_bytes())
        except FileNotFoundError:
            self._marks = _Marks()
        except (OSError, ValidationError) as error:
            raise RunError(
                f"`{file}`, the list of the parties' ledgers, is damaged or can't be read",
                "restore it; or remove it, after which a party may not notice that it has lost its ledger",
            ) from error

    def note(self, worker: int, header: Header) -> None:
        """Take the mark of a packet. The first charge of a ledger in a training is stored at once."""
        mark = header.ledger if isinstance(header, Term | Update) else None
        if mark is None or not mark.charges:
            return
        marks = self._marks.workers.get(worker, [])
        if mark in marks:
            return
        self._marks.workers[worker] = [*(each for each in marks if each.place != mark.place), mark][-MOST_LEDGERS:]
        self._has_news = True
        if not any(each._replace(charges=mark.charges) == mark for each in marks):
            self.store()

    def complete(self, worker: int, packet: Packet) -> Packet:
        """Return a packet for a worker, with its marks if it is a welcome."""
        if not isinstance(packet.header, Welcome) or worker not in self._marks.workers:
            return packet
        return packet._replace(header=packet.header.model_copy(update={"ledgers": tuple(self._marks.workers[worker])}))

    def store_if_due(self, now: float) -> None:
        """Write the marks, unless that was done a moment ago."""
        if self._has_news and now >= self._due:
            self._due = now + _PAUSE
            self.store()

    def store(self) -> None:
        """Write the marks, if they have changed."""
        if self._has_news:
            self._has_news = False
            with suppress(OSError):  # the server has said at its start that its identity folder is read-only
                write_atomically(self._file, self._marks.model_dump_json().encode(), private=True)
