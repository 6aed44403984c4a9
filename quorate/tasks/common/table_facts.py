"""What a study's checks must know about a table beyond its records: the rows that were left out, and why."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True)
class TableFacts:
    """Facts about all n rows of a table, selected or not.

    Args:
        owner: The key (n,) of each row's owner.
        origin: The person (n,) of each row by a site's rules; without them, each row has its own.
        person: The origin (n,), or the recipe's `group` unless a site has the rule `person`; -1 if it is blank.
        removed_by: The first criterion (n,) that each row fails, or -1. A criterion is all conditions on one column.
        criteria: The values (n, c) of the criteria's columns; for texts, 1 if they pass and else 0. NaN if missing.
        has_listed: Whether each row has each value (n, v) that criteria list; always for excluded numbers.
        outcome: The number or class (n,) of selected rows, before `event` merges classes; NaN if missing.
        lacks_group: Whether the recipe's `group` (n,) is blank.
        units: The stated units of the numbers, by owner and column.
        is_compared: Whether the site lets its columns be compared with other sites'.
    """

    owner: NDArray[np.int64]
    origin: NDArray[np.int64]
    person: NDArray[np.int64]
    removed_by: NDArray[np.int64]
    criteria: NDArray[np.float64]
    has_listed: NDArray[np.bool_]
    outcome: NDArray[np.float64]
    lacks_group: NDArray[np.bool_]
    units: Mapping[int, Mapping[str, str]]
    is_compared: bool = True

    def select_owners(self, is_own: Callable[[int], bool]) -> TableFacts:
        """Return the facts about the rows of some owners."""
        owners = list(filter(is_own, np.unique(self.owner).tolist()))
        rows = np.isin(self.owner, owners)
        arrays: dict[str, Any] = {name: each[rows] for name, each in vars(self).items() if isinstance(each, np.ndarray)}
        return replace(self, **arrays, units={owner: self.units.get(owner, {}) for owner in owners})
