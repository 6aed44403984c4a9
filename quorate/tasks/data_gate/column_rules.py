"""The column access rules for one table: the site's rules, combined with its column mapping in `site.toml`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from quorate.tasks.data_gate.rules import DataRules, fold_name, fold_names

if TYPE_CHECKING:
    from quorate.tasks.data_gate.column_settings import ColumnSettings

SITE = "site.toml"
"""The file in which the owner of a table describes its columns."""


@dataclass(frozen=True)
class ColumnRules:
    """Decides which columns of a table tasks may read.

    Args:
        mappings: The entries of each `site.toml` that applies to the table, the nearest file last.
    """

    rules: DataRules
    mappings: Mapping[Path, Mapping[str, ColumnSettings]] = field(default_factory=dict)

    @cached_property
    def described(self) -> list[tuple[str, ColumnSettings]]:
        """All mapping entries, including overridden ones, so that renaming a column can't bypass a rule."""
        return [entry for each in self.mappings.values() for entry in each.items()]

    @cached_property
    def _ignored(self) -> set[str]:
        """The normalized mapped and source names of the columns that `site.toml` marks as `ignore`."""
        ignored = [(name, each.source or name) for name, each in self.described if each.kind == "ignore"]
        return fold_names(name for both in ignored for name in both)

    @cached_property
    def known(self) -> set[str]:
        """The normalized names (see `fold_name`) of all columns that the rules or the mapping mention."""
        mapped = (name for common, each in self.described for name in (common, each.source or common))
        return fold_names([*self.rules.columns, *self.rules.never, self.rules.person, *mapped])

    @property
    def limiting_rule(self) -> str | None:
        """The name of a rule that withholds columns; None if tasks may get all."""
        return "never" if self.rules.never else "columns" if self.rules.columns else SITE if self._ignored else None

    def list_names(self, headings: Collection[str]) -> list[str]:
        """Return the headings of a column, followed by the names to which the site maps them."""
        folded = fold_names(headings)
        return [*headings, *(name for name, each in self.described if fold_name(each.source or name) in folded)]

    def find_forbidding_rule(self, headings: Collection[str]) -> str | None:
        """Return the rule that forbids a column, or None.

        Args:
            headings: The column's heading in the file, in every possible decoding.
        """
        names = self.list_names(headings)
        return self.rules.find_forbidding_rule(names) or (SITE if fold_names(names) & self._ignored else None)

    def is_person(self, headings: Collection[str]) -> bool:
        """Return whether a column is the one that identifies people, as named by the rule `person`."""
        return fold_name(self.rules.person) in fold_names(self.list_names(headings))

    def read_person(self, cell: str | None) -> str:
        """Return the person id in a cell; "" if it is blank.

        The site's `missing` and `values` settings are applied first.
        """
        text = (cell or "").strip()
        return self._person_spellings.get(text, text)

    @cached_property
    def _person_spellings(self) -> dict[str, str]:
        """The person id for each cell text that `site.toml` remaps; "" for texts that mean a missing value."""
        own = [each for name, each in self.described if self.is_person([each.source or name])]
        meant = {key: str(value) for each in own for key, value in each.values.items()}
        return meant | {text: "" for each in own for text in each.missing}
