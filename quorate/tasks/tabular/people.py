"""Determines which rows of a table belong to one person."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import polars as pl

from quorate.core.errors import DataError
from quorate.core.warning_kinds import DataLimit
from quorate.tasks.columns.encoding import as_text
from quorate.tasks.data_gate import get_gate
from quorate.tasks.people.origins import fold_person
from quorate.tasks.records import Integers
from quorate.tasks.tabular.selection import Roles, Selection, is_person_of_site


def number_people(selections: Sequence[Selection], roles: Roles, by_owner: bool) -> tuple[Integers | None, list[str]]:
    """Return a person id for each row of all selections, ordered by first appearance, and notes.

    People are the recipe's groups, or else those of a site's rule `person`. A row with a blank id is a person of its
    own. Without either, the numbers are None.

    Args:
        by_owner: Whether equal ids of different owners are different people.
    """
    gate, notes = get_gate(), list[str]()
    origins = [each.columns[roles.target].origins for each in selections]
    name = roles.group or (gate.rules.person if gate is not None else "")
    if not name:
        return None, notes
    if not is_person_of_site(name):
        ids = _number_ids(pl.concat([as_text(each.columns[name]) for each in selections]))
    elif all(each is not None for each in origins):
        ids = np.concatenate([each[:, 0].numpy() for each in origins if each is not None])
        notes += [] if roles.group else ["the rows of one person stay together, by this site's rule `person`"]
    elif roles.group:
        raise DataError(f"the table has no column `{name}`", "name another `group`")
    else:
        return None, []
    is_blank = ids < 0
    if roles.group and is_blank.all():
        raise DataError(f"`group` is `{name}`, which has no value in any row", "name the column with people's ids")
    if roles.group and is_blank.any():
        notes.append(f"{int(is_blank.sum()):,} rows have no `{name}`; each of them is a group of its own")
    ids = np.where(is_blank, ids.max() + 1 + np.arange(len(ids)), ids)
    if by_owner and not is_person_of_site(name):
        owner = np.concatenate([each.owner for each in selections])
        owned = ids * (int(owner.max()) + 1) + owner
        if len(np.unique(owned)) > len(np.unique(ids)):
            text = (
                f"some values of `{name}` occur at several owners, and are taken for different people, as real sites"
                " would take them; if they are the same, their rows may be in both the training and the test data"
            )
            notes.append(DataLimit(text))
        ids = owned
    _, first, inverse = np.unique(ids, return_index=True, return_inverse=True)
    return first[inverse], notes


def _read_groups(rows: Selection, roles: Roles) -> Integers | None:
    """Return the id (n,) of each row's `group`, or -1 if it is blank; None unless that is a column of the rows."""
    if not roles.group or is_person_of_site(roles.group):
        return None
    return _number_ids(as_text(rows.columns[roles.group]))


def _number_ids(text: pl.Series) -> Integers:
    """Map textual ids to integers (n,), equal for all spellings of an id, and -1 for a blank one."""
    numbers, spellings = {"": -1}, text.drop_nulls().unique()
    found = [numbers.setdefault(fold_person(each), len(numbers)) for each in spellings]
    if not found:
        return np.full(len(text), -1)
    return text.replace_strict(spellings, found, default=-1, return_dtype=pl.Int64).to_numpy()
