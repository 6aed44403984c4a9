"""A site's rules on files, columns and pretrained models, and how names are compared with them."""

from __future__ import annotations

import os
import re
import unicodedata
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cached_property
from itertools import takewhile
from pathlib import Path, PurePath

from quorate.core.errors import QuorateError

_WILDCARDS = frozenset("*?[")


class DataRefused(QuorateError):
    """A rule of the site forbids what a task is about to read.

    `problem` begins with the rule's name in backticks. It is sent to the server, so it names only what the recipe has
    named. `hint` is for the site's operator.
    """


@dataclass(frozen=True)
class DataRules:
    """What tasks may read at a site.

    Args:
        folder: The site's data folder.
        files: Names, folders or patterns, relative to `folder`; (): all files in it. As in a shell, `*` matches no `/`,
            and `**` matches any number of folders. A symbolic link counts as the file that it leads to.
        columns: Columns that may be used; (): all but those of `never`.
        never: Columns that must not be used.
        person: The column that tells people apart. The gate reads it even if it is forbidden to tasks.
        models: Names or patterns of pretrained models; None: any of a model hub or of the allowed files; (): none.
        private: The site's own files and folders that are no data, such as its home folder and its bundle. If they lie
            inside `folder`, tasks can't read them as data, and the site can still open them.
        min_people: The smallest number of people in the rows that a recipe selects from a table; 0: the selection is
            not checked.
        min_cell: The smallest number of people behind a count; 1: counts are exact.
        group_size: The number of people, at least `min_cell`, from which a value is named or counted.
        max_levels: The largest number of distinct values per person of a column that is used as categories; 1: any.
        exact_counts: The columns on which the number of used rows may depend; None: all.
        needs_complete_rows: Whether only rows without missing values count for `min_people`.
    """

    folder: Path
    files: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    never: tuple[str, ...] = ()
    person: str = ""
    models: tuple[str, ...] | None = None
    private: tuple[Path, ...] = ()
    min_people: int = 0
    min_cell: int = 1
    group_size: int = 1
    max_levels: float = 1.0
    exact_counts: tuple[str, ...] | None = None
    needs_complete_rows: bool = False

    @cached_property
    def root(self) -> Path:
        """The real path of the data folder."""
        return resolve_path(self.folder)

    @cached_property
    def _patterns(self) -> list[tuple[Path, Sequence[str]]]:
        """Each entry of `files` as (base path before the first wildcard, remaining parts).

        Each is included both as written and resolved.
        """
        split = [_split_pattern(self.root, each) for each in self.files or (".",)]
        return [(resolve(base), rest) for base, rest in split for resolve in (_make_absolute, resolve_path)]

    @cached_property
    def _private(self) -> list[Path]:
        """The resolved paths of the site's private files and folders that lie inside the data root."""
        return [each for each in map(resolve_path, self.private) if self.root in each.parents]

    def is_private(self, path: Path) -> bool:
        """Return whether a real path is one of the site's own files inside the data folder."""
        return any(path.is_relative_to(each) for each in self._private)

    def allows_path(self, path: Path) -> bool:
        """Return whether `files` allows an absolute path as it is written; see `resolve_path`."""
        return not self.is_private(path) and any(_matches(path, base, rest) for base, rest in self._patterns)

    def allows_model(self, name: str) -> bool:
        """Return whether `models` allows a model of a hub, whose names ignore case."""
        return self.models is None or any(fnmatchcase(name.lower(), each.lower()) for each in self.models)

    def names_model_folder(self, path: Path) -> bool:
        """Return whether `models` lists this local model folder; patterns that begin with a wildcard don't count."""
        own = [each for each in self.models or () if each and not _WILDCARDS & set(PurePath(each, "_").parts[0])]
        split = [_split_pattern(Path.cwd(), each) for each in own]
        return any(_matches(path, resolve_path(base), rest) for base, rest in split)

    def find_forbidding_rule(self, names: Collection[str]) -> str | None:
        """Return the rule that forbids a column, or None.

        Args:
            names: All names of the column: its heading, and what the site maps it to. `never` forbids it by any of
                them, and `columns` allows it by any.
        """
        if fold_names(names) & fold_names(self.never):
            return "never"
        if self.columns and not set(map(_fold_keeping_accents, names)) & set(map(_fold_keeping_accents, self.columns)):
            return "columns"
        return None


def fold_name(name: str) -> str:
    """Normalize a column name by removing case, accents, whitespace and punctuation."""
    return re.sub(r"[\W_]", "", unicodedata.normalize("NFKD", name).casefold()) or name.strip()


def fold_names(names: Iterable[str]) -> set[str]:
    """Return the set of normalized names (see `fold_name`), without empty ones."""
    return set(map(fold_name, names)) - {""}


def _fold_keeping_accents(name: str) -> str:
    """Normalize a column name by removing case, whitespace and punctuation; accents stay, as they can change a word."""
    return re.sub(r"[\W_]", "", unicodedata.normalize("NFC", name).lower()) or name.strip()


def resolve_path(path: Path) -> Path:
    """Return an absolute path without `..` and symbolic links, in the case in which the file system stores it."""
    real = Path(os.path.realpath(path))
    if not os.path.lexists(str(real).swapcase()) and not os.path.lexists(real.parent / real.name.swapcase()):
        return real
    stored = Path(real.anchor)
    for part in real.parts[1:]:
        stored /= _find_stored_name(stored, part)
    return stored


def _find_stored_name(folder: Path, name: str) -> str:
    """Return a file name in the case in which it is stored in the folder, on a case-insensitive file system."""
    try:
        names = os.listdir(folder)
    except OSError:
        return name
    if name in names or not os.path.lexists(folder / name):
        return name
    return next((each for each in names if each.casefold() == name.casefold()), name)


def _make_absolute(path: Path) -> Path:
    """Return the normalized absolute path without resolving symbolic links."""
    return Path(os.path.abspath(path))


def _split_pattern(folder: Path, pattern: str) -> tuple[Path, Sequence[str]]:
    """Return the path before the first wildcard of a pattern, and the other parts."""
    if os.path.lexists(folder / pattern):  # a name such as `ward [2].csv`
        return folder / pattern, ()
    parts = PurePath(pattern).parts
    fixed = list(takewhile(lambda part: not _WILDCARDS & set(part), parts))
    return folder.joinpath(*fixed), parts[len(fixed) :]


def _matches(path: Path, base: Path, pattern: Sequence[str]) -> bool:
    """Return whether the glob `pattern`, relative to `base`, matches the path or one of its parent folders."""
    return path.is_relative_to(base) and _begins_with(path.parts[len(base.parts) :], pattern)


def _begins_with(parts: Sequence[str], pattern: Sequence[str]) -> bool:
    """Return whether a prefix of the path components matches the glob pattern; `**` matches any number of them."""
    if not pattern:
        return True
    if pattern[0] == "**":
        return any(_begins_with(parts[skipped:], pattern[1:]) for skipped in range(len(parts) + 1))
    return bool(parts) and fnmatchcase(parts[0], pattern[0]) and _begins_with(parts[1:], pattern[1:])
