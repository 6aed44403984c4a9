"""Determines which rows of a table belong to one person, and warns of repeated ids if the recipe has no `group`."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence

import numpy as np
import polars as pl

from quorate.core.errors import DataError
from quorate.core.log import Problem
from quorate.tasks.columns import normalize_name
from quorate.tasks.columns.encoding import as_text
from quorate.tasks.columns.kinds import Column
from quorate.tasks.data_gate import get_gate
from quorate.tasks.people.origins import fold_person
from quorate.tasks.records import Integers
from quorate.tasks.tabular.selection import Roles, Selection, is_person_of_site

_PERSON = re.compile(
    r"(patient|pat|pt|subject|subj|person|participant|individual|proband|customer|client|user|member|student|case)"
    r"(id|key|nr|no|num|number|nummer|code|name)?|mrn|pid|eid|usubjid|ssn|nhsnumber"
)
_ID = re.compile(r"(?i:^|[\W_])(?i:id|key|nr|uuid)$|[a-z](ID|Id|Nr)$")
_CODE = r"^\p{L}{1,8}[-_ ]?\d{3,}$"
_FEW = 20  # distinct values up to which a column may well hold categories
_FEW_PEOPLE = 5
_SAMPLE = 10_000  # rows that show whether a column looks like ids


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
            notes.append(Problem(text))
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


def warn_of_repeated_ids(rows: Selection, tested: Selection | None, roles: Roles) -> list[str]:
    """Return a warning for each column that seems to identify people, and repeats within an owner's rows.

    Args:
        tested: The rows of the test files, in which the ids must not occur again either.
    """
    found = list[str]()
    for column, least in _list_id_columns(rows, roles):
        name = column.name
        cells = pl.DataFrame({"owner": rows.owner, "id": column.values}).drop_nulls()
        distinct = cells.n_unique() if rows.owner.min() < rows.owner.max() else cells["id"].n_unique()
        setting = "group = {} in [task]" if roles._planned is None else "person = {} in [plan]"
        advice = f"if it identifies people, write {setting.format(json.dumps(name, ensure_ascii=False))}"
        if len(cells) - distinct >= least:
            text = (
                f"`{name}` repeats: {len(cells):,} rows have {distinct:,} different values. With one person's rows in"
                f" both the training and the test data, results are too good, and intervals too narrow; {advice}"
            )
            found.append(Problem(text))
        elif tested is not None and tested.columns.has(name) and not _is_row_counter(column):
            ids = as_text(tested.columns[name])
            if shared := int(ids.is_in(as_text(column).implode()).sum()):
                found.append(Problem(f"`{name}` repeats: {shared:,} test rows have a value that `file` has; {advice}"))
    return [*_warn_of_people_as_owners(rows, tested, roles), *found[:3]]


def _list_id_columns(rows: Selection, roles: Roles) -> list[tuple[Column, int]]:
    """Return the columns that seem to identify people, each with the number of repetitions that deserve a warning."""
    named = {normalize_name(name) for name in (roles.target, roles.owner, roles.time, roles.entry)}
    others = [column for name, column in rows.columns.items() if normalize_name(name) not in named]
    found = [(column, _repeat_warning_threshold(column, rows.columns[roles.target])) for column in others]
    return [(column, least) for column, least in found if least]


def _warn_of_people_as_owners(rows: Selection, tested: Selection | None, roles: Roles) -> list[str]:
    """Return a warning if each owner seems to be one person, whose rows are divided into training and test data."""
    if tested is not None or not roles.owner or not _has_person_id_name(rows.columns[roles.owner]):
        return []
    if not _FEW_PEOPLE <= len(np.unique(rows.owner)) < len(rows):
        return []
    text = (
        f"each `{roles.owner}` has rows in both the training and the test data. If it identifies people, results are"
        f" too good for new people; to test on those, write group = {json.dumps(roles.owner, ensure_ascii=False)} in"
        " [task] instead of `owner`"
    )
    return [Problem(text)]


def _is_row_counter(column: Column) -> bool:
    """Return whether a column is just the number of the row, unless its name says that it identifies people."""
    first = as_text(column).head(3).to_list()
    return first in (["0", "1", "2"], ["1", "2", "3"]) and not _has_person_id_name(column)


def _has_person_id_name(column: Column) -> bool:
    """Return whether a column's name suggests that it identifies people, such as `patient_id`."""
    return _PERSON.fullmatch(re.sub(r"[\W_]", "", column.name.lower())) is not None


def _repeat_warning_threshold(column: Column, target: Column) -> int:
    """Return how many repeated values in an id-like column trigger a warning; 0 if it does not look like ids."""
    if column.kind not in ("key", "number", "category"):
        return 0
    values = column.values.head(_SAMPLE).drop_nulls()
    if column.kind == "number" and not (values == values.floor()).all():
        return 0
    distinct, several = values.n_unique(), max(2, len(column.values) // 20)
    is_declared = column.kind == "key" and not column.note
    if is_declared or (distinct >= _FEW_PEOPLE and _has_person_id_name(column)):
        return 1
    if distinct <= _FEW:
        return 0
    if _ID.search(column.name):
        return 1
    if column.kind == "key" or (column.kind == "category" and values.str.contains(_CODE).all()):
        return several
    # Without such a name or form, ids show in adjacent rows that all have the same outcome.
    cells = pl.DataFrame({"id": column.values.head(_SAMPLE), "target": target.values.head(_SAMPLE)}).drop_nulls()
    is_adjacent = len(values) >= 2 * distinct and len(values.rle()) == distinct
    return several if is_adjacent and cells.n_unique() == cells["id"].n_unique() else 0
