"""The rows of a study with the column `describe_by` in place of the outcome, so that a table is divided by it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from quorate.core.errors import RecipeError
from quorate.core.settings import StudySettings
from quorate.statistics import Site, survival
from quorate.statistics.cohort_counts import Layout
from quorate.statistics.cohort_layout import MOST_OUTCOMES
from quorate.tasks.records import Records, Schema

PREFIX = "by_group."
_FURTHER = ("(other)", "(missing)")


@dataclass(frozen=True)
class Grouping:
    """A division of the rows by the predictor with this index."""

    schema: Schema
    index: int

    @cached_property
    def layout(self) -> Layout:
        """The layout of the table, which differs from the study's only in its first variable."""
        variable = self.schema.predictors[self.index]
        target = replace(variable, categories=(*variable.categories, *_FURTHER))
        return Layout(replace(self.schema, target=target, event=None))

    def view(self, site: Site) -> Site:
        """Return a site whose rows have their group as the target, and no time."""
        return replace(site, train=self._replace_target(site.train), test=self._replace_target(site.test))

    def _replace_target(self, records: Records) -> Records:
        target = np.nan_to_num(records.values[:, self.index], nan=len(self.layout.outcomes) - 1)
        return replace(records, target=target, time=np.full(len(records), np.nan))


def find_grouping(schema: Schema, settings: StudySettings) -> Grouping | None:
    """Return the grouping of `describe_by`, or None; raise `RecipeError` unless it has a few categories."""
    if not settings.describe_by:
        return None
    index = survival._find_categories(schema, settings.describe_by, "describe_by")
    count = len(schema.predictors[index].categories)
    most = MOST_OUTCOMES - len(_FURTHER)
    if count > most:
        raise RecipeError(
            f"`describe_by` in [study] is `{settings.describe_by}`, which has {count} categories; at most {most} fit",
            f"list the main ones below [{schema._section}.categories]",
        )
    return Grouping(schema, index)
