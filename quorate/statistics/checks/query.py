"""A site's answer to the checks of a study's data."""

from __future__ import annotations

from dataclasses import dataclass

from quorate.statistics import Arrays, Contribution, Shapes
from quorate.statistics.base import SingleQuery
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
