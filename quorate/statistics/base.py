"""Defaults for statistics, and a way to ask for the same statistic in several roles."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from quorate.statistics import Arrays, Contribution, Procedure, Query, Shapes, Site, Statistic
from quorate.statistics.disclosure.answers.gate import drop_own


class SingleQuery:
    """A statistic that is asked once and has no arrays, unless a subclass declares otherwise."""

    max_queries = 1
    separates_sites = False

    @property
    def argument_shapes(self) -> Shapes:
        return {}

    @property
    def summed_shapes(self) -> Shapes:
        return {}

    @property
    def own_shapes(self) -> Shapes:
        return {}


@dataclass(frozen=True)
class Wrapper:
    """Has the name and the shapes of another statistic."""

    statistic: Statistic

    @property
    def name(self) -> str:
        return self.statistic.name

    @property
    def description(self) -> str:
        return self.statistic.description

    @property
    def argument_shapes(self) -> Shapes:
        return self.statistic.argument_shapes

    @property
    def summed_shapes(self) -> Shapes:
        return self.statistic.summed_shapes

    @property
    def own_shapes(self) -> Shapes:
        return self.statistic.own_shapes

    @property
    def max_queries(self) -> int:
        return self.statistic.max_queries

    @property
    def separates_sites(self) -> bool:
        return self.statistic.separates_sites


@dataclass(frozen=True)
class Renamed(Wrapper):
    """The sums of a statistic under a longer name, without its numbers about single sites.

    Args:
        view: Returns the rows from which it is computed; None: the site's.
    """

    prefix: str
    view: Callable[[Site], Site] | None = None

    @property
    def name(self) -> str:
        return self.prefix + self.statistic.name

    @property
    def own_shapes(self) -> Shapes:
        return {}

    def compute(self, site: Site, arguments: Arrays) -> Contribution:
        if self.view is not None:
            site = self.view(site)
        return drop_own(self.statistic.compute(site, arguments))


def add_prefix[T](procedure: Procedure[T], prefix: str, added: Arrays | None = None) -> Procedure[T]:
    """Run a procedure on statistics whose names have a prefix, and which may take further arguments."""
    try:
        query = next(procedure)
        while True:
            query = procedure.send((yield Query(prefix + query.statistic, {**query.arguments, **(added or {})})))
    except StopIteration as end:
        result: T = end.value
        return result
