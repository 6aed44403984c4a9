"""The view of the rows that a study leaves out: only their numbers, which a site with rules rounds."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from quorate.statistics import Arrays, Site
from quorate.statistics.disclosure.answers.support import Support, count_left_out
from quorate.tasks.people.counting import count_people
from quorate.tasks.records import Floats, Integers


class Exclusions(NamedTuple):
    """The rows (c,) that fail each criterion and pass the earlier ones, and `Contribution.people`."""

    rows: Floats
    people: int


@dataclass(frozen=True)
class ExclusionsView:
    """Hands out the `Exclusions` of a number of criteria."""

    criteria: int

    def read(self, site: Site, arguments: Arrays) -> Exclusions:
        rows = [count_left_out(people, site.disclosure) for people in self._list_removed(site)]
        return Exclusions(np.array(rows, dtype=np.float64), site.train.count_people())

    def count_support(self, site: Site, data: Exclusions) -> Support:
        removed = zip(self._list_removed(site), data.rows, strict=True)
        return Support([count_people(people) for people, rows in removed if rows])

    def _list_removed(self, site: Site) -> list[Integers]:
        """Return the people of the rows that each criterion has removed."""
        if site._read_facts is None:
            return [np.zeros(0, dtype=np.int64)] * self.criteria
        facts = site._read_facts()
        return [facts.person[facts.removed_by == index] for index in range(self.criteria)]


def round_left_out[S: Site](site: S) -> S:
    """Return a site with the numbers of unselected rows, and of rows without an outcome, that it may report."""
    if not site.disclosure.has_rules:
        return site
    not_selected = np.arange(site.not_selected)
    without_target = np.arange(site.without_target)
    if site._read_facts is not None:
        facts = site._read_facts()
        not_selected = facts.person[facts.removed_by >= 0]
        without_target = facts.person[(facts.removed_by < 0) & np.isnan(facts.outcome)]
    return replace(
        site,
        not_selected=count_left_out(not_selected, site.disclosure),
        without_target=count_left_out(without_target, site.disclosure),
    )
