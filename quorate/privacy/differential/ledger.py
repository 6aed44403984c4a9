"""The privacy ledger: what each client has spent, over all rounds and runs, in a file of JSON lines.

A charge is written to disk before the data that it pays for are used, so a run that is killed has counted too much,
never too little. Lines are only appended. The file names clients, rounds and noise, and nothing of their data.

Keys:
    privacy_ledger: the format version: 1 in the first line, and 2 before the first note.
    run: name of a run.
    clients: client names: in a run's first line, all its clients; later, those that are charged, or all if the key is
        missing.
    round: the round, from 0.
    draw: index of the selection of clients; a round may need several.
    unit: the unit that the noise protects: "client" or "example".
    noise_multiplier: standard deviation of the noise, in multiples of the clipping norm.
    sampling, drawn, among: how the contributors were chosen, if at random: `drawn` of `among` clients.
    tree: number of rounds of the training run, if the noise is correlated over them.
    times: number of such uses; 1 if the key is missing.
    copy: an index that distinguishes equal charges of one selection; the first has none.
    note: the kind of a line that charges nothing; see `quorate.loops.privacy.party_ledger`.
"""

from __future__ import annotations

import fcntl
import json
import math
import os
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, Literal, NamedTuple, get_args

from quorate.core.errors import DataError, RunError
from quorate.core.files import WriteError, sync_descriptor, to_json
from quorate.privacy.differential.accounting import Release, Sampling, normalize_releases
from quorate.privacy.differential.tree_noise import sensitivity

Unit = Literal["client", "example"]
"""The unit of privacy: everything that a client holds, or each of its examples."""

_FORMAT = 1
_FORMAT_WITH_NOTES = 2


class Charge(NamedTuple):
    """The use of clients' data in one round.

    Args:
        release: the noisy sum that the data are used for.
        clients: names of the clients that are charged; None: all clients of the run, as any of them may have been
            drawn.
        times: number of such releases; only with `clients`.
        tree: number of rounds of the training run, if the noise is correlated by `tree_noise.py`; else 0.
        unit: the unit that the noise protects.
    """

    release: Release
    clients: tuple[str, ...] | None = None
    times: int = 1
    tree: int = 0
    unit: Unit = "client"


class Ledger:
    """An open privacy ledger; only one process can have it open at a time.

    Args:
        path: path of the file, which is created if it does not exist. Only its owner may read it.
        is_read_only: whether it is only read, which is also possible while a run has it open.

    Raises:
        DataError: if it is damaged, or open in another process.
    """

    def __init__(self, path: Path, is_read_only: bool = False) -> None:
        """Open or create the ledger file, lock it exclusively, and read the recorded privacy charges."""
        self.path = path
        self._file = _open(path, is_read_only)
        try:
            if not is_read_only:
                fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            self._file.close()
            if not isinstance(error, BlockingIOError):
                raise DataError(
                    f"the privacy ledger `{path}` can't be locked: {error.strerror}",
                    "name a `ledger` on a file system that supports locks",
                ) from error
            raise DataError(
                f"another run uses the privacy ledger `{path}`, and both together could exceed its limit",
                "wait until it has ended, or name another `ledger` if the data are of other people",
            ) from error
        self._accounts = _Accounts()
        try:
            self._read()
        except BaseException:
            self._file.close()
            raise

    def __enter__(self) -> Ledger:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the file, so that another run can open it."""
        self._file.close()

    @property
    def lines(self) -> int:
        """Number of lines."""
        return len(self._accounts.texts)

    def list_lines(self) -> list[dict[str, Any]]:
        """Return all lines in their order."""
        return [json.loads(each) for each in self._accounts.texts]

    def list_clients(self) -> set[str]:
        """Return the clients of all runs."""
        return set(self._accounts.runs)

    def add_note(self, kind: str, content: Mapping[str, Any]) -> None:
        """Write a line that charges nothing."""
        self._write([{"privacy_ledger": _FORMAT_WITH_NOTES}, {"note": kind, **content}])

    def begin(self, run: str, clients: Sequence[str]) -> None:
        """Register the clients of a run; a resumed run keeps its name."""
        if self._accounts.clients.get(run) != tuple(clients):
            self._write([{"run": run, "clients": list(clients)}])

    def charge(
        self,
        run: str,
        round: int,
        draw: int,
        charges: Iterable[Charge],
        check: Callable[[], None] = lambda: None,
        details: Mapping[str, Any] | None = None,
    ) -> None:
        """Write charges, and return once they are on the disk.

        A charge that equals one of an earlier call is not counted again: a resumed simulation repeats what has been
        paid for.

        Args:
            run: the run's name, which `begin` has registered.
            round: the round, counted from 0.
            draw: index of the selection of clients; a round may need several.
            check: a callback that runs after the charges are counted in memory but before they are written; if it
                raises, they are rolled back.
            details: further keys of each line.
        """
        place, lines, seen = {"run": run, "round": round, "draw": draw}, list[dict[str, Any]](), Counter[Charge]()
        place |= details or {}
        for charge in charges:
            lines.append(place | _to_line(charge) | ({"copy": seen[charge]} if seen[charge] else {}))
            seen[charge] += 1
        self._write(lines, check)

    def spent_releases(self, client: str, unit: Unit = "client") -> dict[Release, float]:
        """Return what a client has spent: all releases that its data were used for, normalized."""
        return self._accounts.spent_releases(client, unit)

    def last_round(self, run: str) -> int | None:
        """Return the round of the last charge of a run for central or correlated noise; None if there is none."""
        return self._accounts.last_rounds.get((run, "client"))

    def selections(self, run: str, round: int) -> list[Release]:
        """Return the sampled releases of a round that all clients of a run are charged for."""
        return list(self._accounts.shared.get((run, "client"), {}).get(round, ()))

    def tree_rounds(self, run: str, client: str, noise_multiplier: float) -> list[int]:
        """Return the rounds of a run in which a client was charged for correlated noise."""
        return list(self._accounts.trees.get((client, "client"), {}).get((run, noise_multiplier), ()))

    def representatives(self, clients: Iterable[str], unit: Unit = "client") -> list[str]:
        """Return a subset of the clients that covers every distinct spending history among them."""
        return self._accounts.representatives(clients, unit)

    def _write(self, lines: Sequence[Mapping[str, Any]], check: Callable[[], None] = lambda: None) -> None:
        """Append the lines that are new and sync them to disk; roll back if `check` or the write fails."""
        new = [text for text in map(to_json, lines) if text not in self._accounts.texts]
        if not new:
            return
        if not self._accounts.texts:
            new.insert(0, to_json({"privacy_ledger": _FORMAT}))
        try:
            for text in new:
                self._accounts.add(text)
            check()
            self._file.write("".join(f"{text}\n" for text in new).encode())
            self._file.flush()
            sync_descriptor(self._file.fileno())
        except BaseException as error:
            self._accounts = _Accounts()
            self._read()
            if isinstance(error, OSError):
                raise WriteError(self.path, error) from error
            raise

    def _read(self) -> None:
        """Load all lines, and truncate an incomplete last one: the data that it was to pay for have not been used."""
        self._file.seek(0)
        content = self._file.read()
        complete = content.rfind(b"\n") + 1
        for number, text in enumerate(content[:complete].decode(errors="replace").splitlines(), 1):
            try:
                self._accounts.add(text)
            except (ValueError, LookupError, TypeError, OverflowError) as error:
                raise DataError(
                    f"line {number} of the privacy ledger `{self.path}` is damaged, so that what clients have spent is"
                    f" unknown: {text[:80]!r}",
                    "restore the file from a backup",
                ) from error
        if complete < len(content) and self._file.writable():
            self._file.truncate(complete)


def has_limit(path: Path) -> bool:
    """Return whether there is a ledger at a path, and its officer has set a limit."""
    if not path.is_file():
        return False
    with Ledger(path, is_read_only=True) as ledger:
        return any(each.get("note") == "limit" for each in ledger.list_lines())


def require_no_limit(path: Path | None, what: str, remedy: str) -> None:
    """Raise a `RunError` if a ledger has an officer's limit, for something that would not be held to that limit."""
    if path is not None and has_limit(path):
        raise RunError(
            f"the officer has limited the epsilon of these data in `{path}`, but that limit can't cover {what}",
            f"{remedy}; for the rows of other people, use another invitation in another folder",
        )


def _open(path: Path, is_read_only: bool) -> BinaryIO:
    """Open a ledger's file; one that an earlier release has left readable for others becomes private."""
    if is_read_only:
        try:
            return path.open("rb")
        except OSError as error:
            raise DataError(f"the privacy ledger `{path}` can't be read: {error.strerror}") from error
    try:
        file = open(path, "a+b", opener=lambda name, flags: os.open(name, flags, 0o600))  # noqa: SIM115
    except OSError as error:
        raise WriteError(path, error) from error
    mode = os.fstat(file.fileno()).st_mode
    if mode & 0o004 and not mode & 0o020:  # a group that may write to it shares it on purpose
        with suppress(OSError):
            os.fchmod(file.fileno(), 0o600)
    return file


class _Accounts:
    """The in-memory content of a privacy ledger."""

    def __init__(self) -> None:
        """Create empty in-memory tables of a privacy ledger's runs, clients and charges."""
        self.texts: dict[str, None] = {}
        self.clients: dict[str, tuple[str, ...]] = {}
        self.runs: dict[str, list[str]] = {}
        """The runs of each client."""
        self._own: dict[tuple[str, Unit], dict[Release, float]] = {}
        self.shared: dict[tuple[str, Unit], dict[int, list[Release]]] = {}
        """By run and unit: the sampled releases of each round."""
        self._visits: dict[tuple[str, Unit], Counter[int]] = {}
        """By run and unit: how often each round was begun; a run that is restored from a backup repeats rounds."""
        self.last_rounds: dict[tuple[str, Unit], int] = {}
        """By run and unit: the round of the last charge for central or correlated noise."""
        self.trees: dict[tuple[str, Unit], dict[tuple[str, float], list[int]]] = {}
        """By client and unit: the rounds of each run with correlated noise."""
        self._tree_sizes: dict[str, int] = {}
        """By run: its largest number of rounds. A run that is extended keeps its tree, which gets further nodes."""
        self._sums: dict[tuple[str, Unit], dict[Release, float]] = {}

    def add(self, text: str) -> None:
        """Parse a ledger line and apply it to the accounts, unless it is already known."""
        if text in self.texts:
            return
        line = json.loads(text)
        if "privacy_ledger" in line:
            if line["privacy_ledger"] not in (_FORMAT, _FORMAT_WITH_NOTES):
                raise ValueError
        elif "note" in line:
            if not isinstance(line["note"], str):
                raise TypeError
        elif "round" not in line:
            names = self.clients[line["run"]] = tuple(line["clients"])
            for name in names:
                if line["run"] not in self.runs.setdefault(name, []):
                    self.runs[name].append(line["run"])
        else:
            self._charge(line["run"], int(line["round"]), parse_charge(line))
        self.texts[text] = None

    def _charge(self, run: str, round: int, charge: Charge) -> None:
        """Record a charge as shared by all clients of the run, as tree noise, or as individual clients' releases."""
        key = run, charge.unit
        if charge.clients is None:
            self.shared.setdefault(key, {}).setdefault(round, []).append(charge.release)
            self._visits.setdefault(key, Counter())[round] += self.last_rounds.get(key) != round
            self.last_rounds[key] = round
            self._sums.pop(key, None)
            return
        if charge.tree:
            self.last_rounds[key] = round
            self._tree_sizes[run] = max(charge.tree, self._tree_sizes.get(run, 0))
        for client in charge.clients:
            if charge.tree:
                tree = run, charge.release.noise_multiplier
                self.trees.setdefault((client, charge.unit), {}).setdefault(tree, []).append(round)
            else:
                own = self._own.setdefault((client, charge.unit), {})
                own[charge.release] = own.get(charge.release, 0) + charge.times

    def spent_releases(self, client: str, unit: Unit) -> dict[Release, float]:
        """Return a client's normalized releases: its own, those with tree noise, and those shared in its runs."""
        found = normalize_releases(self._own.get((client, unit), {}))
        for (run, noise), taken_part in self.trees.get((client, unit), {}).items():
            _add(found, {Release(noise / sensitivity(taken_part, self._tree_sizes[run])): 1})
        for run in self.runs.get(client, ()):
            _add(found, self._shared_releases(run, unit))
        return found

    def representatives(self, clients: Iterable[str], unit: Unit) -> list[str]:
        """Return each client that has charges of its own, and one client for each set of runs among the others."""
        alone, alike = list[str](), dict[tuple[str, ...], str]()
        for client in clients:
            if (client, unit) in self._own or (client, unit) in self.trees:
                alone.append(client)
            else:
                alike.setdefault(tuple(self.runs.get(client, ())), client)
        return [*alone, *alike.values()]

    def _shared_releases(self, run: str, unit: Unit) -> Mapping[Release, float]:
        """Return the releases of a run that all of its clients are charged for."""
        if (run, unit) not in self._sums:
            self._sums[run, unit] = {}
            for round, releases in self.shared.get((run, unit), {}).items():
                # The sums of a repeated round may hold the same clients, so that only their noise is independent.
                merged, sums = _merge_selections(releases), max(1, self._visits[run, unit][round])
                noise = merged.noise_multiplier / math.sqrt(sums)
                _add(self._sums[run, unit], {merged._replace(noise_multiplier=noise): 1})
        return self._sums[run, unit]


def _merge_selections(releases: Sequence[Release]) -> Release:
    """Merge several client selections for the same sum into one release, whose sampling probabilities add up."""
    first = releases[0]
    if len(releases) == 1:
        return first
    rate = sum(each.drawn / each.among for each in releases)
    return first._replace(
        noise_multiplier=min(each.noise_multiplier for each in releases), drawn=min(1.0, rate) * first.among
    )


def _add(total: dict[Release, float], more: Mapping[Release, float]) -> None:
    """Add the normalized counts of `more` releases to `total`, in place."""
    for release, count in normalize_releases(more).items():
        total[release] = total.get(release, 0) + count


def _to_line(charge: Charge) -> dict[str, Any]:
    """Convert a charge to a ledger line, omitting fields that have their default."""
    line: dict[str, Any] = {"unit": charge.unit, "noise_multiplier": charge.release.noise_multiplier}
    if charge.release.sampling != "none":
        line |= {name: getattr(charge.release, name) for name in ("sampling", "drawn", "among")}
    line |= {name: getattr(charge, name) for name in ("tree", "times") if getattr(charge, name) != int(name == "times")}
    return line if charge.clients is None else line | {"clients": list(charge.clients)}


def parse_charge(line: Mapping[str, Any]) -> Charge:
    """Parse and validate a ledger line as a `Charge`; raise `ValueError` for invalid values."""
    release = Release(
        float(line["noise_multiplier"]), line.get("sampling", "none"), line.get("drawn", 1), line.get("among", 1)
    )
    if release.sampling not in get_args(Sampling) or line["unit"] not in get_args(Unit):
        raise ValueError
    numbers = release.noise_multiplier, release.drawn, release.among, line.get("times", 1), line.get("tree", 0)
    if not all(0 <= each < math.inf for each in numbers):  # a negative charge would lower epsilon
        raise ValueError
    clients = line.get("clients")
    return Charge(
        release, None if clients is None else tuple(clients), line.get("times", 1), line.get("tree", 0), line["unit"]
    )
