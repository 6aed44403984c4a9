"""The people behind the entries of an answer, by which a site's exit gate judges it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import NamedTuple, Protocol, runtime_checkable

from quorate._disclosure.people.grouping import order_group_sizes
from quorate.statistics import Arrays, Disclosure, Site
from quorate.tasks.records import Integers, Records


@dataclass(frozen=True)
class IdentifiedRecords(Records):
    """The records of a site with rules.

    Args:
        origin: The person (n,) of each row by the site's data gate, whichever `group` the recipe has.
    """

    origin: Integers


def identify_records(records: Records, origin: Integers) -> IdentifiedRecords:
    """Return the records together with the person (n,) of each row."""
    arrays = {each.name: getattr(records, each.name) for each in fields(Records)}
    return IdentifiedRecords(**arrays, origin=origin)


def get_people(records: Records) -> Integers:
    """Return the id (n,) of each row's person: by the site's rules if it has some, or else by the recipe."""
    if isinstance(records, IdentifiedRecords):
        return records.origin
    return records.person


def round_down(count: int, limits: Disclosure) -> int:
    """Return a number of rows that are left out. A site with rules rounds it, so that none and a few look alike."""
    if not limits.has_rules:
        return count
    return count - count % limits.min_cell


class Support(NamedTuple):
    """What the entries of an answer rest on.

    Args:
        people: The number of people behind each entry, or combination of entries, that the site protects on its own.
            The gate withholds the answer if one of them is above 0 and below `min_cell`.
        sums_by_term: Whether the answer has exact sums for categories and terms. The gate then requires `screened`.
        screened: The rows of these sums, if they have passed `quorate.statistics._screening`.
        folds: The fold (n,) of each of their training rows.
        terms: The number of the regression's terms after the screening; 0 without a regression.
    """

    people: Sequence[int] = ()
    sums_by_term: bool = False
    screened: Site | None = None
    folds: Integers | None = None
    terms: int = 0


@runtime_checkable
class Supported(Protocol):
    """A statistic that can tell what its answer rests on. No other statistic leaves a site with rules."""

    def find_support(self, site: Site, arguments: Arrays) -> Support:
        """Count, from the site's rows, the people behind the answer that `compute` gives for these arguments."""


def find_group_size(limits: Disclosure) -> int:
    """Return the smallest number of people in a group; 1 if the site's answers are exact."""
    return limits.min_cell if limits.has_rules else 1


def list_group_sizes(limits: Disclosure) -> tuple[int, ...]:
    """Return the sizes by which a site coarsens, one after the other; none if its answers are exact."""
    return order_group_sizes(limits.own_min_cell, limits.min_cell) if limits.has_rules else ()
