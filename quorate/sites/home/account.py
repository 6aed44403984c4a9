"""A site's own privacy account: the cost of everything that it has sent, which can only grow.

Each process adds to entries of its own, and never lowers one. So two copies are merged by taking the larger of each
entry, and an older copy, such as a restored backup, can't lower a newer one. There are up to three: `account.json` in
the site's home, one outside the home on the same machine, and one that the server keeps for the site.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from secrets import token_hex

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from quorate.core import locks
from quorate.core.errors import DataError
from quorate.core.files import write_atomically
from quorate.core.warning_kinds import Expense, issue_warning
from quorate.privacy.differential.accounting import Release, Sampling, epsilon
from quorate.privacy.differential.ledger import Unit
from quorate.sites.home.costs import Cost, compose
from quorate.sites.home.records import Spent

FILE = "account.json"
_YEAR = timedelta(days=365)


class Entry(BaseModel):
    """The noisy releases of one kind that one process has sent for a training run on one day; see `Cost`, `Release`.

    Args:
        updates: The number of updates that they pay for, if the server adds the noise.
        at_least: The epsilon limit of a training run of version 0.3, which counted that limit as spent.
    """

    model_config = ConfigDict(extra="ignore", frozen=True, allow_inf_nan=False)

    training: str = Field(max_length=200)
    day: date
    unit: Unit = "client"
    noise_multiplier: float = Field(default=1.0, gt=0)
    sampling: Sampling = "none"
    drawn: float = Field(default=1, gt=0)
    among: int = Field(default=1, gt=0)
    times: float = Field(default=0, ge=0)
    updates: int = Field(default=0, ge=0)
    at_least: float = Field(default=0, ge=0)

    @classmethod
    def from_cost(cls, training: str, day: date, cost: Cost, updates: int = 0) -> Entry:
        """Return the entry of a cost."""
        mechanism = cost.release._asdict()
        return cls(training=training, day=day, unit=cost.unit, times=cost.times, updates=updates, **mechanism)

    @property
    def cost(self) -> Cost:
        """What these releases cost."""
        return Cost(self.unit, Release(self.noise_multiplier, self.sampling, self.drawn, self.among), self.times)

    @property
    def is_recent(self) -> bool:
        """Whether the entry's day is within the last 365 days."""
        return self.day >= today() - _YEAR


Entries = Mapping[str, Entry]
"""The content of an account, by keys that no two processes share."""


class _File(BaseModel):
    privacy_account: int = Field(ge=1, le=1)  # the format
    entries: dict[str, Entry]


def today() -> date:
    """Return the day in UTC."""
    return datetime.now(UTC).date()


def serialize(entries: Entries) -> str:
    """Return an account as JSON."""
    return _File(privacy_account=1, entries=dict(sorted(entries.items()))).model_dump_json(exclude_defaults=True)


def parse(text: str | bytes) -> dict[str, Entry] | None:
    """Return the entries of an account in JSON; None if it is damaged."""
    try:
        return _File.model_validate_json(text).entries
    except ValidationError:
        return None


def merge(*copies: Entries) -> dict[str, Entry]:
    """Return the account that holds the largest version of each entry.

    Entries that differ in more than their counts are both kept, so that no copy can replace a cost by a smaller one.
    """
    found = dict[str, Entry]()
    for copy in copies:
        for key, entry in copy.items():
            if key in found and _identity_hash(found[key]) != _identity_hash(entry):
                key = f"{key}-{_identity_hash(entry)}"
            known = found.get(key, entry)
            found[key] = entry.model_copy(
                update={name: max(getattr(known, name), getattr(entry, name)) for name in _COUNTS}
            )
    return found


_COUNTS = {"times", "updates", "at_least"}


def _identity_hash(entry: Entry) -> str:
    """Return a short hash of an entry's fields other than its counts."""
    return hashlib.sha256(entry.model_dump_json(exclude=_COUNTS).encode()).hexdigest()[:12]


def compute_floors(entries: Sequence[Entry]) -> Spent:
    """Return the epsilon that version 0.3 counted as spent, which is a lower bound for the account."""
    floor = max((each.at_least for each in entries), default=0.0)
    return Spent(floor, max((each.at_least for each in entries if not each.is_recent), default=0.0))


def compute_spent(entries: Iterable[Entry], delta: float) -> Spent:
    """Return the epsilon that the entries have spent at `delta`, in total and in the last 365 days."""
    everything = list(entries)
    floors = compute_floors(everything)
    year = max(floors.year, epsilon(compose(each.cost for each in everything if each.is_recent), delta))
    total = max(floors.total, year, epsilon(compose(each.cost for each in everything), delta))
    return Spent(total, total - year)


def locate_copy(authority: bytes, client: str) -> Path:
    """Return the path of the account's copy outside the home folder.

    The path depends on the federation's CA and the client's name.
    """
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    name = hashlib.sha256(authority + client.encode()).hexdigest()[:32]
    return Path(state, "quorate", "accounts", f"{name}.json")


class Account:
    """The copies of an account on this machine.

    Args:
        home: The site's home folder.
        copy: The file of the copy outside the home; None: there is none.
    """

    def __init__(self, home: Path, copy: Path | None = None) -> None:
        """Refer to a site's privacy account file in `home`, and to an optional second copy."""
        self.path, self._lock = home / FILE, home / "account.lock"
        self._paths = [self.path] if copy is None else [self.path, copy]
        self._writer = token_hex(6)

    def read(self) -> dict[str, Entry]:
        """Return the entries of all copies together.

        Raises:
            DataError: If a copy is damaged and there is no intact one.
        """
        copies = {path: parse(path.read_bytes()) for path in self._paths if path.exists()}
        intact = [each for each in copies.values() if each is not None]
        for path in (path for path, each in copies.items() if each is None):
            if not intact:
                raise DataError(
                    f"the privacy account `{path}` is damaged, so that what this site has spent is unknown",
                    "put back the newest backup of it, and start again; the server's copy then adds what came later",
                )
            issue_warning(Expense(f"the privacy account `{path}` is damaged; its copy is used"), stacklevel=2)
        return merge(*intact)

    def add(self, entries: Entries) -> bool:
        """Merge entries into all copies, and return whether the copy in the home folder has changed."""
        with locks.lock_file(self._lock):
            before = parse(self.path.read_bytes()) if self.path.exists() else {}
            after = merge(self.read(), entries)
            if after:
                self._write(after)
            return after != before

    def charge(self, new: Iterable[Entry], check: Callable[[Entries], None]) -> None:
        """Add costs, and return once they are on the disk.

        Args:
            check: Receives the account with the new costs; if it raises, nothing is added.
        """
        with locks.lock_file(self._lock):
            entries = self.read()
            for entry in new:
                key = f"{self._writer}-{_identity_hash(entry)}"
                if (known := entries.get(key)) is not None:
                    sums = {"times": known.times + entry.times, "updates": known.updates + entry.updates}
                    entry = entry.model_copy(update=sums)
                entries[key] = entry
            check(entries)
            self._write(entries)

    def _write(self, entries: Entries) -> None:
        """Write the entries atomically to each copy of the privacy account that is missing or differs."""
        content = f"{serialize(entries)}\n".encode()
        for path in self._paths:
            if not path.exists() or path.read_bytes() != content:
                write_atomically(path, content, private=True)
