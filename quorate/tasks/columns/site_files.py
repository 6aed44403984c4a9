"""The `site.toml` files, in which the owner of tables describes their columns.

Each file applies to all tables in its folder and below it. If several files describe a column, the nearest one wins.
`header = ["age", "sex"]` names the columns of tables without a header, as `from = "column 1"` and so on would.
"""

from __future__ import annotations

import os
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from quorate.core.errors import DataError
from quorate.core.files import parse_toml, read_text
from quorate.core.settings import validate_settings
from quorate.tasks.columns import normalize_name
from quorate.tasks.data_gate.column_rules import SITE
from quorate.tasks.data_gate.column_settings import ColumnSettings

TABLE_SUFFIXES = (
    *(".csv", ".tsv", ".xlsx", ".xls", ".xlsm", ".xlsb", ".ods", ".parquet", ".pq"),
    *(".dta", ".sav", ".zsav", ".sas7bdat", ".xpt"),
)


def read_site_file(path: Path) -> dict[str, ColumnSettings]:
    """Read a `site.toml` file, and return the column settings by shared name; {} if the file does not exist.

    Raises:
        QuorateError: If it is not valid, or has an unknown key.
    """
    if not path.is_file():
        return {}
    try:
        whole = parse_toml(read_text(path))
    except tomllib.TOMLDecodeError as error:
        raise DataError(f"`{path}` is not valid TOML: {error}") from error
    columns = whole.get("columns", {})
    if not isinstance(columns, Mapping):
        raise DataError(f"`{path}`: `columns` must be a table", "[columns.age]")
    found = {each: validate_settings(f"columns.{each}", ColumnSettings, table) for each, table in columns.items()}
    return _name_columns(path, whole["header"], found) if "header" in whole else found


def _name_columns(path: Path, header: object, described: dict[str, ColumnSettings]) -> dict[str, ColumnSettings]:
    """Return the column settings, with each name in `header` mapped to its position (`column 1` and so on)."""
    if not isinstance(header, list) or not all(isinstance(each, str) and each for each in header):
        raise DataError(f"`{path}`: `header` must be a list of names", 'header = ["age", "sex"]')
    if len(set(map(normalize_name, header))) < len(header):
        raise DataError(f"`{path}`: `header` has a name twice", "give each column a name of its own")
    found, spelt = dict(described), {normalize_name(name): name for name in described}
    for place, name in enumerate(header, 1):
        own = found.pop(spelt.get(normalize_name(name), name), ColumnSettings())
        if own.source is not None:
            raise DataError(f"`{path}`: `{name}` is in `header`, and has `from`", "leave out one of them")
        found[name] = own.model_copy(update={"source": f"column {place}"})
    return found


def list_site_files(data: Path, folder: Path, name: str = SITE) -> list[Path]:
    """Return the settings files that apply to a folder's tables, from the data folder's to the nearest."""
    root, inner = Path(os.path.abspath(data)), Path(os.path.abspath(folder))
    parts = inner.relative_to(root).parts if inner.is_relative_to(root) else None
    folders = [data, folder] if parts is None else [data.joinpath(*parts[:depth]) for depth in range(len(parts) + 1)]
    return [each / name for each in folders if (each / name).is_file()]


@dataclass(frozen=True)
class SiteMapping:
    """The column settings that apply to one table, collected from all `site.toml` files above it.

    Args:
        files: The entries of each file, the nearest one last.
        is_allowed: A predicate on a column's heading that says whether tasks may use it; settings of other columns are
            left out.
    """

    files: Mapping[Path, Mapping[str, ColumnSettings]]
    is_allowed: Callable[[str], bool] = lambda heading: True

    @property
    def settings(self) -> dict[str, ColumnSettings]:
        """How to read columns, by their common names. A nearer file replaces entries of the same name or heading."""
        found = dict[str, ColumnSettings]()
        for inner in self.files.values():
            names, headings = (
                set(map(normalize_name, inner)),
                {normalize_name(each.source or name) for name, each in inner.items()},
            )
            outer = [(name, each) for name, each in found.items() if normalize_name(name) not in names]
            found = {name: each for name, each in outer if normalize_name(each.source or name) not in headings} | dict(
                inner
            )
        return {name: each for name, each in found.items() if self.is_allowed(each.source or name)}

    def holds_for_other_tables(self, table: Path, name: str) -> bool:
        """Return whether the settings file that describes column `name` also covers other tables, which may have it."""
        folder = [path for path, entries in self.files.items() if name in entries][-1].parent
        return any(
            Path(each.name.lower().removesuffix(".gz")).suffix in TABLE_SUFFIXES and each.resolve() != table.resolve()
            for each in folder.rglob("*")
        )
