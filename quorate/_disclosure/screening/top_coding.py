"""Limits a site's outermost people to the values of the next one, after a test of `tails` has failed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from quorate._disclosure.people.counting import count_own_rows, count_people, find_range, number_cells
from quorate._disclosure.people.identities import get_people
from quorate.tasks.records import Floats, Integers, Records


@dataclass(frozen=True, eq=False)
class Bounds:
    """The limits of one site, which it does not send.

    Args:
        lowest: The lowest value (p,) of each predictor, which may be infinite.
        highest: The highest value (p,).
        most_rows: The largest number of a person's rows in one cluster; None if there is no limit.
    """

    lowest: Floats
    highest: Floats
    most_rows: int | None = None

    def clip(self, records: Records) -> Records:
        """Return records whose predictors are within the limits."""
        if np.isinf(self.lowest).all() and np.isinf(self.highest).all():
            return records
        return replace(records, values=records.values.clip(self.lowest, self.highest))

    def split_clusters(self, records: Records) -> Integers:
        """Return each row's cluster (n,) for robust errors. A person with too many rows gets several."""
        if self.most_rows is None:
            return records.person
        people = get_people(records)
        order = np.argsort(people, kind="stable")
        earlier_rows = np.empty(len(people))
        earlier_rows[order] = np.arange(len(people)) - np.searchsorted(people[order], people[order])
        cluster = np.unique(records.person, return_inverse=True)[1]
        return number_cells(cluster.astype(np.float64), earlier_rows // self.most_rows)


def find_bounds(records: Records, is_limited: Sequence[bool], size: int) -> Bounds:
    """Return the limits that `size` people with complete rows reach, for the tails of `Recoding.is_limited`."""
    limits = np.tile([-np.inf, np.inf], (records.values.shape[1], 1))
    if not any(is_limited):
        return Bounds(limits[:, 0], limits[:, 1])
    is_complete = np.isfinite(records.values).all(axis=1)
    if np.isfinite(records.time).any():
        is_complete &= np.isfinite(records.time)
    people = get_people(records)[is_complete]
    most_rows = None
    if count_people(people) >= size:  # a site with fewer people sends no sums
        for predictor, side in np.argwhere(np.reshape(is_limited[:-1], (-1, 2))):
            limits[predictor, side] = find_range(records.values[is_complete, predictor], people, size)[side]
        if is_limited[-1]:
            most_rows = int(find_range(count_own_rows(people).astype(np.float64), people, size)[1])
    return Bounds(limits[:, 0], limits[:, 1], most_rows)
