"""The people behind the entries of an answer, by which a site's exit gate judges it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from quorate.statistics import Disclosure, Site
from quorate.tasks.people.grouping import order_group_sizes, round_rows
from quorate.tasks.records import Integers


def count_left_out(people: Integers, limits: Disclosure) -> int:
    """Return the number of left-out rows with these people (n,); a site with rules rounds it down to whole groups."""
    return round_rows(people, list_group_sizes(limits))


class Support(NamedTuple):
    """What the entries of an answer rest on.

    Args:
        people: The number of people behind each entry, or combination of entries, that the site protects on its own.
            The gate withholds the answer if one of them is above 0 and below `min_cell`.
        sums_by_term: Whether the answer has exact sums for categories and terms. The gate then requires `screened`.
        screened: The rows of these sums, if they have passed `quorate.statistics.disclosure.screening`.
        folds: The fold (n,) of each of their training rows.
        terms: The number of the regression's terms after the screening; 0 without a regression.
        has_negative_count: Whether the table does not fit a Poisson regression. The gate then withholds the answer.
        needs_approval: Whether the answer shows true values that the operator has not approved.
    """

    people: Sequence[int] = ()
    sums_by_term: bool = False
    screened: Site | None = None
    folds: Integers | None = None
    terms: int = 0
    has_negative_count: bool = False
    needs_approval: bool = False


def find_group_size(limits: Disclosure) -> int:
    """Return the smallest number of people in a group; 1 if the site's answers are exact."""
    return max(list_group_sizes(limits), default=1)


def list_group_sizes(limits: Disclosure) -> tuple[int, ...]:
    """Return the sizes by which a site coarsens, one after the other; none if its answers are exact."""
    return order_group_sizes(limits.own_min_cell, limits.min_cell) if limits.has_rules else ()
