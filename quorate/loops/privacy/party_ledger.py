"""The ledger of one party's data. All of its lines count, under whichever name they were written.

It has the lines of `quorate.privacy.differential.ledger`. A charge has these further keys:
    purpose: a `Purpose`.
    parties, colluding: the parties that have shared its noise, and how many of them were allowed to reveal theirs.

The key `note` names the kind of each other line:
    start: `date` is the time of the file's first use, which tells it from other ledgers.
    replacement: the officer has begun this file in place of a lost one, on a `date`.
    limit: the officer's `epsilon`, `delta`, `colluding` and `has_people`, from a `date` on.
    run: the `date` at which one process has begun to charge the `run`, and a `Source`.
    sharing: `parties` and `colluding` of the charges of 0.9, which lack them.
"""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from math import inf, sqrt
from pathlib import Path
from typing import Any, Literal, NamedTuple

from pydantic import TypeAdapter, ValidationError

from quorate.core.errors import DataError
from quorate.loops.privacy.guarantee import Guarantee, count_honest
from quorate.privacy.differential.accounting import Release
from quorate.privacy.differential.ledger import Charge, Ledger, parse_charge

Purpose = Literal["preparation", "step", "validation", "opacus", "recipe"]
_PEOPLE = "/people"  # ends the name in the charges of a run with `people`
_RECIPES = "client"  # the run in which a client of recipes charges its own noise
_PARTIES = (3, 1024)  # the fewest and the most in a masked sum


class Sharing(NamedTuple):
    """The parties whose noise a sum has had, if they are known, and the `colluding` for which it was divided."""

    parties: int | None
    colluding: int

    def find_secret_share(self, colluding: int) -> float:
        """Return the share of the recorded variance that some colluding parties can't subtract."""
        sizes = _PARTIES if self.parties is None else (self.parties,)
        return min(1.0, *(count_honest(colluding, each) / count_honest(self.colluding, each) for each in sizes))


ALONE = Sharing(1, 0)
"""That of a party which adds the whole noise itself."""


class Source(NamedTuple):
    """The federation and the name under which a party is charged.

    Args:
        training: The random number of the training, if the charges belong to one.
        record: The name of its record for the officer, which begins with that of the server's run.
    """

    federation: str = ""
    name: str = ""
    training: int = 0
    record: str = ""


class Entry(NamedTuple):
    """A kind of charge of one process, whose random name is `run`."""

    run: str
    purpose: Purpose
    release: Release
    sharing: Sharing
    has_people: bool


_SHARING = TypeAdapter(Sharing)
_SOURCE = TypeAdapter(Source)
_PURPOSE: TypeAdapter[Purpose] = TypeAdapter(Purpose)


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="microseconds")


class PartyLedger:
    """Reads and extends an open ledger.

    Args:
        earlier: The sharing of any charges of 0.9, unless the file has it.
    """

    def __init__(self, ledger: Ledger, earlier: Sharing) -> None:
        self._ledger = ledger
        self.path: Path = ledger.path
        self.source = Source()
        """That of the next charges."""
        self.on_first_charge: Callable[[], None] = lambda: None
        self.start = ""
        self.limit: Guarantee | None = None
        self.is_replacement = False
        self.entries: Counter[Entry] = Counter()
        self.sources: dict[str, Source] = {}
        self.dates: dict[str, str] = {}
        """The times at which the runs have begun; a run of 0.9 has none."""
        self._earlier = earlier
        self._lacks_sharing = False
        self._run = secrets.token_hex(8)  # so that no charge is taken for the repetition of an earlier one
        self._round = 0
        try:
            self._read(ledger.list_lines())
        except (LookupError, TypeError, ValidationError) as error:
            raise DataError(
                f"the privacy ledger `{self.path}` is damaged, so that what was spent is unknown",
                "restore the file from a backup",
            ) from error

    def _read(self, lines: list[dict[str, Any]]) -> None:
        notes = {each["note"]: each for each in lines if "note" in each}
        if "start" in notes:
            self.start = str(notes["start"]["date"])
        self.is_replacement = "replacement" in notes
        if "limit" in notes:
            self.limit = Guarantee(**{name: notes["limit"][name] for name in Guarantee.LIMIT})
        if "sharing" in notes:
            self._earlier = _read_sharing(notes["sharing"])
        for line in lines:
            if line.get("note") == "run":
                self.sources[line["run"]] = _SOURCE.validate_python([line[name] for name in Source._fields])
                self.dates[line["run"]] = str(line["date"])
            elif "round" in line and line["unit"] == "example":
                self._read_charge(line)
                self._lacks_sharing |= "colluding" not in line and line["run"] != _RECIPES and "sharing" not in notes
        # A recipe's noise may protect a client's whole update, which one row can move by twice the clipping norm.
        for name in sorted(self.names):
            for release, count in self._ledger.spent_releases(name, "client").items():
                halved = Release(release.noise_multiplier / 2 / sqrt(count) if count < inf else 0.0)
                self.entries[Entry(_RECIPES, "recipe", halved, ALONE, False)] += 1

    def _read_charge(self, line: dict[str, Any]) -> None:
        charge = parse_charge(line)
        name = (charge.clients or ("",))[0]
        purpose: Purpose = "preparation" if charge.release.sampling == "none" else "step"
        sharing = self._earlier
        if "colluding" in line:
            purpose = _PURPOSE.validate_python(line["purpose"])
            sharing = _read_sharing(line)
        elif line["run"] == _RECIPES:
            purpose = "recipe"
            sharing = ALONE
        self.sources.setdefault(line["run"], Source(name=name.removesuffix(_PEOPLE)))
        self.entries[Entry(line["run"], purpose, charge.release, sharing, name.endswith(_PEOPLE))] += charge.times

    @property
    def names(self) -> set[str]:
        """Those under which anything was charged."""
        return {each.removesuffix(_PEOPLE) for each in self._ledger.list_clients()}

    def select(self, purpose: Purpose, is_wanted: Callable[[Source], bool]) -> Counter[Entry]:
        """Return the charges of some sources for a purpose."""
        runs = {run for run, source in self.sources.items() if is_wanted(source)}
        return Counter({each: n for each, n in self.entries.items() if each.purpose == purpose and each.run in runs})

    def sum_releases(self, colluding: int, entries: Counter[Entry] | None = None) -> dict[Release, float]:
        """Return the releases of all entries, or of some, with only the noise that colluding parties can't subtract."""
        found: dict[Release, float] = {}
        for entry, times in (self.entries if entries is None else entries).items():
            noise = entry.release.noise_multiplier * sqrt(entry.sharing.find_secret_share(colluding))
            release = entry.release._replace(noise_multiplier=noise)
            found[release] = found.get(release, 0) + times
        return found

    def begin(self) -> None:
        """Give a new file, or one of 0.9, the notes that it lacks."""
        if self._lacks_sharing:
            self._ledger.add_note("sharing", self._earlier._asdict())
            self._lacks_sharing = False
        if not self.start:
            self.start = _now()
            self._ledger.add_note("start", {"date": self.start})

    def set_limit(self, limit: Guarantee) -> None:
        """Record the officer's limit, in place of any earlier one."""
        self.begin()
        self._ledger.add_note("limit", {"date": _now(), **limit.model_dump(include=set(Guarantee.LIMIT))})
        self.limit = limit

    def note_replacement(self) -> None:
        """Record that the officer knows of an earlier ledger, whose charges this one lacks."""
        self._ledger.add_note("replacement", {"date": _now()})
        self.is_replacement = True

    def charge(self, purpose: Purpose, release: Release, sharing: Sharing, has_people: bool, times: int = 1) -> None:
        """Record a release, and return once that is on the disk."""
        self.begin()
        client = self.source.name + _PEOPLE if has_people else self.source.name
        if self.sources.get(self._run) != self.source:
            self._run = secrets.token_hex(8)
            self.dates[self._run] = _now()
            self._ledger.add_note("run", {"run": self._run, "date": self.dates[self._run], **self.source._asdict()})
            self.sources[self._run] = self.source
        self._ledger.begin(self._run, [client])
        charge = Charge(release, (client,), times, unit="example")
        self._ledger.charge(self._run, self._round, 0, [charge], details={"purpose": purpose, **sharing._asdict()})
        self._round += 1
        self.entries[Entry(self._run, purpose, release, sharing, has_people)] += times
        if self._round == 1:
            self.on_first_charge()

    def count_charges(self) -> int:
        """Return a number that rises with each charge of a script, and that no copy of an earlier state reaches."""
        return sum(times for each, times in self.entries.items() if each.purpose != "recipe")


def _read_sharing(line: dict[str, Any]) -> Sharing:
    return _SHARING.validate_python((line["parties"], line["colluding"]))
