"""A site's answers to the checks of a study's data."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from quorate.statistics import Arrays, Contribution, Shapes
from quorate.statistics.base import SingleQuery
from quorate.statistics.checks import typical_site
from quorate.statistics.checks.verdicts import CERTAIN, DIFFERENCES, KINDS, SUSPECTED, find_reversed, judge_site
from quorate.statistics.disclosure.answers.data_checks import Descriptions, ProfilesView
from quorate.statistics.disclosure.answers.gate import GatedStatistic
from quorate.statistics.selection import name_for_criteria
from quorate.tasks.records import Schema


@dataclass(frozen=True)
class Profiles(SingleQuery, GatedStatistic[Descriptions]):
    """Sends the description of a site's columns as it is."""

    schema: Schema
    description = (
        "a coarse description of each column that the study uses, from groups of people, to find other units and codes"
    )

    @property
    def name(self) -> str:
        return name_for_criteria("checks.profiles", self.schema)

    @property
    def own_shapes(self) -> Shapes:
        return self._view.shapes

    @property
    def _view(self) -> ProfilesView:
        return ProfilesView(self.schema)

    def _summarize(self, data: Descriptions, arguments: Arrays) -> Contribution:
        return Contribution({}, data.arrays, data.people)


@dataclass(frozen=True)
class _PooledCheck(SingleQuery, GatedStatistic[Descriptions]):
    """A step of the checks in which the description stays at the site."""

    schema: Schema

    @property
    def _view(self) -> ProfilesView:
        return ProfilesView(self.schema, is_sent=False)

    def _shape_figures(self, *names: str) -> Shapes:
        return dict.fromkeys(names, typical_site.compute_shape(self._view.shapes))


class ProfileCounts(_PooledCheck):
    """Counts the sites that have each figure of the description."""

    description = "which figures of a coarse description this site has for each column, to find other units and codes"

    @property
    def name(self) -> str:
        return name_for_criteria("checks.counts", self.schema)

    @property
    def summed_shapes(self) -> Shapes:
        return self._shape_figures("counts")

    def _summarize(self, data: Descriptions, arguments: Arrays) -> Contribution:
        return Contribution({"counts": typical_site.count_figures(data.arrays)}, {}, data.people)


class ProfileSums(_PooledCheck):
    """Adds up the figures of the sites' descriptions, and their squares."""

    description = (
        "coarse figures of each column and their squares, from groups of people, to find other units and codes"
    )

    @property
    def name(self) -> str:
        return name_for_criteria("checks.sums", self.schema)

    @property
    def argument_shapes(self) -> Shapes:
        return self._shape_figures("counts")

    @property
    def summed_shapes(self) -> Shapes:
        return self._shape_figures("sums", "squares")

    def _summarize(self, data: Descriptions, arguments: Arrays) -> Contribution:
        return Contribution(typical_site.sum_figures(data.arrays, arguments["counts"]), {}, data.people)


class Verdicts(_PooledCheck):
    """Compares the site with the sums of all sites, and sends the column and the kind of each finding."""

    description = "the column and the kind of each possible fault in this site's data, such as another unit"

    @property
    def name(self) -> str:
        return name_for_criteria("checks.verdicts", self.schema)

    @property
    def argument_shapes(self) -> Shapes:
        return {**self._shape_figures("counts", "sums", "squares"), "size": ()}

    @property
    def summed_shapes(self) -> Shapes:
        return {"listed": self._view.shapes["listed"]}

    @property
    def own_shapes(self) -> Shapes:
        shapes = self._view.shapes
        return {"verdicts": (shapes["profiles"][0], len(KINDS)), "flags": shapes["flags"], "coded": ()}

    def _summarize(self, data: Descriptions, arguments: Arrays) -> Contribution:
        own = data.arrays
        reversals = find_reversed(own["directions"], *typical_site.count_directions(own, arguments))
        certain, likely = (
            judge_site(self.schema, own, [typical], int(arguments["size"]), reversals)
            for typical in typical_site.estimate(own, arguments)
        )
        has_difference = certain["verdicts"][:, : len(DIFFERENCES)].any(axis=1, keepdims=True)
        is_suspected = (likely["verdicts"] == CERTAIN) & ~has_difference
        verdicts = {**certain, "verdicts": np.maximum(certain["verdicts"], SUSPECTED * is_suspected)}
        return Contribution({"listed": np.nan_to_num(own["listed"])}, verdicts, data.people)
