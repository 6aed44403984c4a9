"""The data gate: checks files and pretrained models against a site's rules, and records what was read."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import torch
from torch import Tensor

from quorate.core.errors import DataError, QuorateError
from quorate.core.files import file_sha256
from quorate.tasks.data_gate.column_rules import SITE, ColumnRules
from quorate.tasks.data_gate.identities import ROW_BITS, Identities
from quorate.tasks.data_gate.rules import DataRefused, DataRules, fold_name, fold_names, resolve_path
from quorate.tasks.people.origins import UNKNOWN, count_distinct, count_most_frequent, fold_person, join_origins

if TYPE_CHECKING:
    from quorate.tasks.data_gate.column_settings import ColumnSettings

_CODE = (".py", ".pyc")
_gates = list["DataGate"]()  # the open ones, of all threads
_own_gate: ContextVar[DataGate | None] = ContextVar("own_gate", default=None)
_is_trusted: ContextVar[bool] = ContextVar("is_trusted", default=False)


class Rows(Protocol):
    """Rows that know their origins, such as a column of a table."""

    @property
    def origins(self) -> Tensor | None:
        """(n, k), see `quorate.tasks.people.origins`; None if they are not known."""


class Samples(Rows, Protocol):
    """A task's training or test data."""

    @property
    def absent(self) -> object:
        """True if the data are not on this machine."""

    def __len__(self) -> int: ...


class Readers(NamedTuple):
    """The functions with which a gate reads a site's column mappings, and recognises tables."""

    list_site_files: Callable[[Path, Path], Sequence[Path]]
    read_site_file: Callable[[Path], Mapping[str, ColumnSettings]]
    holds_table: Callable[[Path, Collection[str]], bool]


class DataGate:
    """Enforces a site's rules, and records what tasks have read.

    Attributes:
        files: The SHA-256 of each data file that was read, by its real path.
        columns: The columns that tasks got, by their names in the federation.
        withheld: The columns of the same files that were kept back.
        models: The pretrained models that were loaded.
        identities: The people, rows and files that origins stand for.
        secret: A hash of allowed cells of the first table that was read, which seeds the blurring of counts.
        has_filtered: Whether a task has selected rows by their values, on which its errors may then depend.
    """

    def __init__(self, rules: DataRules, readers: Readers) -> None:
        """Begin an empty record of reads, and find the software and cache folders inside the data root."""
        self._list_site_files, self._read_site_file, self._holds_table = readers
        self.rules = rules
        self.files = dict[str, str]()
        self.columns: tuple[str, ...] = ()
        self.withheld: tuple[str, ...] = ()
        self.models: tuple[str, ...] = ()
        self.secret = ""
        self.has_filtered = False
        self.identities = Identities()
        self._seen = set[str]()
        self._numbers = self.identities.numbers
        self._versions, self._plain_files = dict[Path, Hashable](), set[Hashable]()
        self._column_rules = dict[tuple[Path, Path], ColumnRules]()
        software = (sys.prefix, sys.base_prefix, str(Path(__file__).parents[2]), os.path.expanduser("~/.cache"))
        self._not_data = [each for each in map(resolve_path, map(Path, software)) if rules.root in each.parents]

    @property
    def unknown(self) -> tuple[str, ...]:
        """The names in `columns` and `never` that no file read has; they may be misspelt."""
        return tuple(name for name in (*self.rules.columns, *self.rules.never) if fold_name(name) not in self._seen)

    def count_people(self, samples: Samples, positions: Tensor | None = None) -> int:
        """Return a lower bound of the distinct people behind some samples.

        Without `person`, it counts distinct rows, records of JSON, or files of text and images. Each sample of a task
        that does not say where its samples come from, such as one of the user's own code, counts as one row.

        Args:
            samples: `task.train` or `task.test`.
            positions: (k,), indices of the samples to count; None: all.

        Raises:
            DataRefused: If `person` is set, and can't be told for these samples.
        """
        return count_distinct(self._get_origins(samples, positions))

    def count_most_samples(self, samples: Samples, positions: Tensor | None = None) -> int:
        """Return an upper bound of the samples that one person contributes to; see `count_people`.

        Rows with a blank person may all be this person's. A position that is given twice counts twice.
        """
        return count_most_frequent(self._get_origins(samples, positions))

    def count_people_in_rows(self, columns: Mapping[str, Rows]) -> int:
        """Return a lower bound of the distinct people in the rows counted for column statistics before training.

        Args:
            columns: The first result of `quorate.tasks.columns.counting.own_columns`, called under this gate.

        Raises:
            DataRefused: If `person` is set, and a file has no such column.
        """
        return min((count_distinct(self._require_origins(each.origins)) for each in columns.values()), default=0)

    def count_most_rows(self, columns: Mapping[str, Rows]) -> int:
        """Return an upper bound of the rows of one person; see `count_people_in_rows`."""
        return max((count_most_frequent(self._require_origins(each.origins)) for each in columns.values()), default=0)

    def _get_origins(self, samples: Samples, positions: Tensor | None) -> Tensor:
        """Return the origins (n, k) of the selected samples.

        Without a `person` rule, unknown origins count as one row each.
        """
        if samples.absent or not len(samples):
            return torch.empty(0, 1, dtype=torch.int64)
        origins = samples.origins
        if origins is None and not self.rules.person:
            origins = torch.arange(len(samples))[:, None]
        origins = self._require_origins(origins)
        return origins if positions is None else origins[positions.cpu()]

    def _require_origins(self, origins: Tensor | None) -> Tensor:
        """Return the origins, or raise `DataRefused` if they are unknown."""
        if origins is None:
            raise DataRefused(
                "`person`: this site can't determine which people the samples of this task come from",
                f"each file must be a table or JSON with the column `{self.rules.person}`, and the task one of table,"
                " text, images and language_model",
            )
        return origins

    def number_people(self, ids: Iterable[str | None]) -> Tensor:
        """Assign each row an integer for its person id, consistent across files, and return these origins (n, 1)."""
        folded = (fold_person(each or "") for each in ids)
        numbers = [self._numbers.setdefault(each, len(self._numbers)) if each else UNKNOWN for each in folded]
        return torch.tensor(numbers, dtype=torch.int64)[:, None]

    def number_rows(self, path: Path, rows: Tensor) -> Tensor | None:
        """Return origins (n, 1) that identify a file's rows (n,) by file and row number; None if `person` is set."""
        if self.rules.person:
            return None
        status = path.stat()
        identity = (status.st_dev, status.st_ino) if status.st_ino else resolve_path(path)  # the same under all names
        number = self._numbers.setdefault(identity, len(self._numbers))
        self.identities.paths[number] = resolve_path(path)
        return (rows + (number << ROW_BITS))[:, None]

    def number_files(self, paths: Sequence[Path]) -> Tensor | None:
        """Return the origins (n, 1) of files that hold one text or image each; None if `person` is set."""
        return join_origins([self.number_rows(path, torch.zeros(1, dtype=torch.int64)) for path in paths])

    def allows_file(self, path: Path) -> bool:
        """Return whether tasks may read a file, or all of a folder, whether it exists or not."""
        real = resolve_path(path)
        return self.rules.allows_path(real) and SITE not in (real.name.lower(), path.name.lower())

    def require_file(self, path: Path, named: str | None = None) -> None:
        """Raise if the site's rules forbid a file or folder; nothing is read.

        Args:
            named: The name or pattern by which the recipe asks for it; None: the recipe does not name it.

        Raises:
            DataRefused: If it is forbidden.
        """
        if not self.allows_file(path):
            raise refuse_file(path, named)

    def require_listing(self, folder: Path, paths: Sequence[Path], named: str) -> None:
        """Raise if any of the files found in a folder is forbidden; see `require_file`.

        If no files were found, the folder itself is checked.

        Folder names reveal information, too. So a link in a forbidden folder is refused, even if it leads to an allowed
        file.
        """
        real = resolve_path(folder)
        for path in paths or [folder]:
            self.require_file(path, named)
            if not self.rules.allows_path(real / path.relative_to(folder)):
                raise refuse_file(path, named)

    def admit_file(self, path: Path, *, by_columns: bool = False) -> None:
        """Check a file against the site's rules before it is read, and record its hash.

        Args:
            by_columns: Whether the caller withholds forbidden columns itself.

        Raises:
            DataRefused: If the file is forbidden, or holds a table whose forbidden columns the caller would read.
        """
        self.require_file(path)
        real = resolve_path(path)
        if not real.is_file():
            return
        with _trust(), _explain_os_errors(path):
            version, column_rules = _get_version(real), self.find_column_rules(path)
            if not by_columns and column_rules.limiting_rule and version not in self._plain_files:
                if self._holds_table(real, column_rules.known):
                    self.require_no_column_rules(path)
                self._plain_files.add(version)
            if self._versions.get(real) != version:
                self.files[str(real)], self._versions[real] = file_sha256(real), version

    @contextmanager
    def reading(self, path: Path, *, by_columns: bool = False) -> Iterator[None]:
        """Check and record a file (see `admit_file`), and let the caller open it within the context.

        Raises:
            DataError: If the file changes meanwhile, so that the record would not hold what was read.
        """
        self.admit_file(path, by_columns=by_columns)
        real = resolve_path(path)
        version = self._versions.get(real)
        with _trust():
            yield
        with _explain_os_errors(path):
            if version is not None and _get_version(real) != version:
                raise DataError("a data file has changed while it was read", f"try again when `{path}` is complete")

    def require_no_column_rules(self, path: Path) -> None:
        """Raise if the site withholds any columns of this table; for readers that can't filter columns.

        Raises:
            DataRefused: Naming the rule.
        """
        if rule := self.find_column_rules(path).limiting_rule:
            raise DataRefused(
                f"`{rule}` withholds columns, and this task would read a table without regard to them",
                f"`{path}` seems to hold a table; the tasks table, text, images and language_model read it by columns",
            )

    def find_column_rules(self, path: Path) -> ColumnRules:
        """Return a file's column rules, using the `site.toml` files above both its given path and its real path.

        Raises:
            DataError: If a mapping is not valid. Only the hint says why, as it may name a forbidden column.
        """
        folders = resolve_path(path.parent), resolve_path(path).parent
        if folders not in self._column_rules:
            files = dict.fromkeys(each for one in folders for each in self._list_site_files(self.rules.root, one))
            try:
                with _trust():
                    mappings = {each: self._read_site_file(each) for each in files}
            except QuorateError as error:
                raise DataError(f"this site's `{SITE}` is not valid", error.problem) from error
            self._column_rules[folders] = ColumnRules(self.rules, mappings)
        return self._column_rules[folders]

    def require_column(self, name: str) -> None:
        """Raise `DataRefused` if a rule forbids the named column.

        This is called when a table lacks a column that a recipe names.

        Raises:
            DataRefused: Naming the rule.
        """
        for column_rules in list(self._column_rules.values()) or [ColumnRules(self.rules)]:
            if rule := column_rules.find_forbidding_rule([name]):
                raise refuse_column(rule, name)

    def record_columns(self, given: Iterable[str], withheld: Iterable[str], seen: Iterable[str]) -> None:
        """Record which columns of a file were given to the task, and which were withheld.

        Args:
            seen: All names of all its columns.
        """
        self.columns = tuple(dict.fromkeys([*self.columns, *given]))
        self.withheld = tuple(dict.fromkeys([*self.withheld, *withheld]))
        self._seen |= fold_names(seen)

    def admit_model(self, name: str) -> None:
        """Check a pretrained model that is about to be loaded, and record it.

        A folder on this machine must be named by `models`. Without that rule, it must be one that `files` allows.

        Raises:
            DataRefused: If it is forbidden.
        """
        real = resolve_path(Path(name))
        if not os.path.exists(name):
            is_allowed = self.rules.allows_model(name)
        elif self.rules.models is None:
            is_allowed = real.is_dir() and all(map(self.allows_file, [real, *real.rglob("*")]))
        else:
            is_allowed = real.is_dir() and self.rules.names_model_folder(real)
        if not is_allowed:
            raise DataRefused(f"`models` does not allow `{name}`", "add it to `models` in the rules, if you trust it")
        if self.rules.root in real.parents and real.is_dir() and real not in self._not_data:
            self._not_data.append(real)
        self.models = tuple(dict.fromkeys([*self.models, name]))

    def _check_open(self, path: Path) -> None:
        """Check and record a file that any code in this process opens for reading, if it belongs to the site's data."""
        real, root = resolve_path(path), self.rules.root
        written = Path(os.path.abspath(path))
        folders = (root, Path(os.path.abspath(self.rules.folder)))
        is_inside = any(written.is_relative_to(each) for each in folders) or real.is_relative_to(root)
        if not (is_inside or self.rules.allows_path(real)) or not real.is_file():
            return
        if real.suffix in _CODE or self.rules.is_private(real) or any(map(real.is_relative_to, self._not_data)):
            return
        self.admit_file(path)


def refuse_file(path: Path, named: str | None) -> DataRefused:
    """Return the error for a forbidden file; see `DataGate.require_file`."""
    what = "a file that this task would read" if named is None else f"`{named}`"
    return DataRefused(f"`files` does not allow {what}", f"the task would read `{resolve_path(path)}`")


def refuse_column(rule: str, name: str) -> DataRefused:
    """Return the error for a forbidden column that a recipe names."""
    return DataRefused(f"`{rule}` does not allow the column `{name}`")


def get_gate() -> DataGate | None:
    """Return the gate that guards this code; None outside a site."""
    own = _own_gate.get()
    return own if own in _gates else _gates[-1] if _gates else None


def admit_file(path: Path) -> None:
    """Check a file with the active gate, unless there is none or `DataGate.reading` has already admitted the file."""
    gate = get_gate()
    if gate is not None and not _is_trusted.get():
        gate.admit_file(path)


@contextmanager
def enforce(gate: DataGate) -> Iterator[DataGate]:
    """Make `gate` the active data gate within the context; see `quorate.tasks.columns.guard.guard_data`."""
    _install_hook()
    token = _own_gate.set(gate)
    _gates.append(gate)
    try:
        yield gate
    finally:
        _gates.remove(gate)
        _own_gate.reset(token)


@functools.cache
def _install_hook() -> None:
    """Add the audit hook once, as it can't be removed."""
    sys.addaudithook(_on_audit_event)


def _on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
    """Audit hook: pass every file that is opened for reading to the active gate."""
    if event != "open" or not _gates or _is_trusted.get():
        return
    path, _, flags = arguments
    only_writes = flags & (os.O_WRONLY | os.O_TRUNC | os.O_EXCL)
    if not isinstance(path, int) and not only_writes and (gate := get_gate()) is not None:
        gate._check_open(Path(os.fsdecode(path)))


@contextmanager
def _trust() -> Iterator[None]:
    """Let this thread open files unchecked: the gate's own reads, and those of a file that it has just admitted."""
    token = _is_trusted.set(True)
    try:
        yield
    finally:
        _is_trusted.reset(token)


@contextmanager
def _explain_os_errors(path: Path) -> Iterator[None]:
    """Convert an `OSError` into a `DataError` that names the path only in its hint."""
    try:
        yield
    except OSError as error:
        raise DataError(f"a data file can't be read: {error.strerror}", f"check the permissions of `{path}`") from error


def _get_version(path: Path) -> Hashable:
    """Return a key (path, inode, size, times) that changes when the file is written or replaced."""
    status = path.stat()
    return path, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
