"""Uses of an allowed column that a site's rules refuse."""

from __future__ import annotations

from quorate.tasks.data_gate.column_rules import ColumnRules
from quorate.tasks.data_gate.gate import DataGate
from quorate.tasks.data_gate.rules import DataRefused, fold_name, fold_names


class RowsRefused(DataRefused):
    """The selected rows belong to too few people; only the hint says more."""


def refuse_key(name: str) -> DataRefused:
    """Return the error for a recipe that uses the values of the column that identifies people."""
    return DataRefused(f"`person` does not allow the column `{name}` except as `group`, since it identifies people")


def refuse_count(name: str) -> DataRefused:
    """Return the error for a column that decides how many rows are used, under a limit of epsilon."""
    return DataRefused(
        f"`exact_counts` does not list `{name}`, whose values or missing values decide how many rows are used: the"
        " rules limit epsilon, and this number has no noise"
    )


def is_key(gate: DataGate, name: str) -> bool:
    """Return whether a column is the rule's `person`, by its own name or by the mapping of a file that was read."""
    for column_rules in [ColumnRules(gate.rules), *gate._column_rules.values()]:
        headings = [
            each.source or common for common, each in column_rules.described if fold_name(common) == fold_name(name)
        ]
        if column_rules.is_person([name, *headings]):
            return True
    return False


def require_no_key(gate: DataGate, name: str) -> None:
    """Raise `DataRefused` if a column whose values a task would use identifies people."""
    if is_key(gate, name):
        raise refuse_key(name)


def require_countable(gate: DataGate, name: str) -> None:
    """Raise `DataRefused` unless the number of used rows may depend on a column."""
    allowed = gate.rules.exact_counts
    if allowed is not None and fold_name(name) not in fold_names(allowed):
        raise refuse_count(name)
