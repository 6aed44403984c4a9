"""Divides the selected rows of a table that have a target into training and test rows."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
from torch import Tensor

from quorate.core.errors import DataError
from quorate.tasks.columns.encoding import Feature, targets
from quorate.tasks.data.held_out import split_indices
from quorate.tasks.data.stratified import Splitter
from quorate.tasks.records import Integers
from quorate.tasks.tabular.people import number_people
from quorate.tasks.tabular.repeated_ids import require_known_people
from quorate.tasks.tabular.selection import Roles, Selection


@dataclass(frozen=True)
class Part:
    """A subset of a selection's rows, with their targets.

    Args:
        rows: Their positions (n,) in the selection, ascending.
        y: Their targets (n,), as the model's loss takes them.
        person: The person id (n,) of each row; None if each row is a different person.
    """

    selection: Selection
    rows: Integers
    y: Tensor
    person: Integers | None

    def select(self, positions: Integers) -> Part:
        """Return the rows at some positions."""
        person = None if self.person is None else self.person[positions]
        return replace(self, rows=self.rows[positions], y=self.y[positions], person=person)


def find_parts(
    rows: Selection, tested: Selection | None, roles: Roles, target: Feature, separate_owners: bool, is_old: bool
) -> tuple[Part, Part | None, list[str]]:
    """Return the labelled rows of `file`, the labelled rows of `test_file` whose people are not in `file`, and notes.

    Args:
        separate_owners: See `SplitOptions`.
        is_old: Whether only the recipe's `group` tells people apart, and not a site's rules.

    Raises:
        DataError: If no row has a target, all people of the test files are in `file`, or ids repeat without a `group`.
    """
    same_owners = tested is None or (
        bool(tested.owner_names) == bool(rows.owner_names)
        and (bool(rows.owner_names) or tested.owner.max() == rows.owner.max())
    )
    person, notes, both = None, list[str](), [rows] if tested is None else [rows, tested]
    if roles.group or not is_old:
        person, notes = number_people(both, roles, separate_owners and same_owners)
    if person is None:
        notes += require_known_people(rows, tested, roles)
    whole = _rows_with_target(rows, target, None if person is None else person[: len(rows)])
    if not len(whole.rows):
        raise DataError(f"no row has a value of `{target.name}`", "name another `target`")
    if tested is None:
        return whole, None, notes
    test = _rows_with_target(tested, target, None if person is None else person[len(rows) :])
    if test.person is None or whole.person is None or not (is_known := np.isin(test.person, whole.person)).any():
        return whole, test, notes
    if is_known.all():
        raise DataError(
            "all rows of `test_file` belong to groups that are also in `file`",
            "test on other people; if these are different people, give them different ids",
        )
    notes.append(f"left out {int(is_known.sum()):,} of {len(is_known):,} test rows, whose groups are in `file`, too")
    return whole, test.select(np.flatnonzero(~is_known)), notes


def _rows_with_target(rows: Selection, target: Feature, person: Integers | None) -> Part:
    """Return the selection's rows that have a target value, as a `Part`."""
    y, known = targets(rows.columns, target)
    return Part(rows, known.numpy(), y, None if person is None else person[known.numpy()])


def split_part(whole: Part, share: float, splitter: Splitter | None) -> tuple[Part, Part]:
    """Split rows into training and test rows, holding out the fraction `share`.

    Args:
        splitter: None for the split of old runs, which depends only on the number of rows.
    """
    if splitter is None and share:
        kept, held = (each.numpy() for each in split_indices(len(whole.rows), share))
        return whole.select(kept), whole.select(held)
    is_held = np.zeros(len(whole.rows), dtype=np.bool_)
    if splitter is not None and share:
        is_held = splitter.choose(whole.y.numpy(), whole.person, whole.selection.owner[whole.rows], share, "test")
    return whole.select(np.flatnonzero(~is_held)), whole.select(np.flatnonzero(is_held))
