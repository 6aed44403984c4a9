"""The views of Kaplan-Meier curves: when rows enter, and when they leave by an event or a censoring.

A site with rules hands out only sealed tests for the search of `time_grid`, and counts at the cuts that it has found.
Without secure aggregation, the server reads each site's counts, so each site searches its own rows.
"""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from quorate.core.errors import Forbidden
from quorate.privacy import threshold_tests
from quorate.privacy.threshold_tests import PROOF_SHAPE
from quorate.statistics import Arrays, Shapes, Site
from quorate.statistics.cohort_layout import join_records
from quorate.statistics.disclosure.answers import time_grid
from quorate.statistics.disclosure.answers.support import Support
from quorate.statistics.disclosure.answers.time_grid import CENSORED, ENTERED, KINDS, GridSearch, Periods
from quorate.statistics.disclosure.answers.time_tree import build_tree, find_slots
from quorate.statistics.inputs.recoding import RecodedSite
from quorate.tasks.people.counting import Mask, count_people, number_cells
from quorate.tasks.people.identities import get_people
from quorate.tasks.records import Floats, Integers, Records, Schema


@dataclass(frozen=True)
class ExactTimesView:
    """Hands out rows for counts at any times. These may be one person's, which only `min_cell = 1` allows."""

    schema: Schema

    def read(self, site: Site, arguments: Arrays) -> Records:
        return join_records(site, self.schema)

    def count_support(self, site: Site, data: Records) -> Support:
        return Support((1,))


class Changes(NamedTuple):
    """The entries, events and censorings (m,) of some rows."""

    level: Integers
    kind: Integers
    slot: Integers
    people: Integers


def list_changes(records: Records, schema: Schema, group: int | None, grid: Floats) -> Changes:
    """List the changes of the risk sets on a grid that begins with 0. Rows without a valid time have none."""
    rows = records.select(records.time >= 0)
    level = np.zeros(len(rows))
    if group is not None:
        level = np.nan_to_num(rows.values[:, group], nan=len(schema.predictors[group].categories))
    changes = Changes(
        level=np.tile(level.astype(np.int64), 2),
        kind=np.append(rows.target == schema.event, np.full(len(rows), ENTERED)),
        slot=np.append(find_slots(grid, rows.time), np.where(rows.entry > 0, find_slots(grid, rows.entry), 0)),
        people=np.tile(get_people(rows), 2),
    )
    if schema.entry is None:
        return changes
    # Where a person's next row continues a censored one, the risk set stays the same.
    moment = number_cells(np.append(rows.time, rows.entry), np.column_stack([changes.level, changes.people]))
    censorings = np.bincount(moment, changes.kind == CENSORED)
    entries = np.bincount(moment, changes.kind == ENTERED)
    is_kept = (censorings != entries)[moment] | (changes.kind == time_grid.EVENT)
    return Changes(*(each[is_kept] for each in changes))


class _Series:
    """A site's changes, sorted by series and slot."""

    def __init__(self, site: Site, schema: Schema, group: int | None) -> None:
        self._changes = changes = list_changes(join_records(site, schema), schema, group, build_tree().times)
        series = np.append(changes.kind, KINDS * (changes.level + 1) + changes.kind)
        places = series * build_tree().slots + np.tile(changes.slot, 2)
        order = np.argsort(places)
        self._places = places[order]
        self._people = np.tile(changes.people, 2)[order]

    def count_rows(self, periods: Periods) -> Integers:
        first, last = self._locate(periods)
        return np.asarray(last - first)

    def count_people(self, periods: Periods) -> Integers:
        first, last = self._locate(periods)
        counts: Integers = np.zeros_like(first)
        for index in np.flatnonzero(last > first):
            counts[index] = count_people(self._people[first[index] : last[index]])
        return counts

    def count_repeats(self) -> Floats:
        """Return the largest number (KINDS,) of changes for each person who is counted."""
        repeats = np.full(KINDS, math.inf)
        for kind in range(KINDS):
            people = self._changes.people[self._changes.kind == kind]
            if (people >= 0).all():
                repeats[kind] = np.unique(people, return_counts=True)[1].max(initial=1)
        return repeats

    def _locate(self, periods: Periods) -> Integers:
        offset = periods.series * build_tree().slots
        return np.asarray(np.searchsorted(self._places, [offset + periods.start, offset + periods.stop]))


@dataclass(frozen=True)
class Grid:
    """The search of a study, as a site takes part in it.

    Args:
        group: The index of the predictor `curves_by`.
    """

    schema: Schema
    group: int | None

    @property
    def groups(self) -> int:
        """The number of categories, with that of unlisted ones."""
        return 0 if self.group is None else len(self.schema.predictors[self.group].categories) + 1

    @property
    def argument_shapes(self) -> Shapes:
        """The arguments by which a query proves the state of the search."""
        return {"verdicts": (time_grid.MAX_ROUNDS, time_grid.count_capacity(self.groups)), "proof": PROOF_SHAPE}

    def begin_search(self, min_cell: int) -> GridSearch:
        """Return a search without verdicts."""
        return GridSearch(self.groups, self.schema.entry is not None, min_cell)

    def read_search(self, site: Site, arguments: Arrays) -> GridSearch:
        """Return the search that a query proves; without secure aggregation, that of the site's own rows.

        Raises:
            Forbidden: If the proof is invalid.
        """
        if site.get_participant is None:
            return self._search_alone(site)
        search = self.begin_search(_require_recoded(site).recoding.min_cell)
        search.replay(arguments["verdicts"])
        if search.rounds:
            # The last round's key depends on the earlier verdicts, whose proof the sites have checked for that round.
            last = search.verdicts[search.rounds - 1]
            key = _derive_key(site, search.verdicts[: search.rounds - 1])
            if not np.array_equal(
                arguments["proof"], threshold_tests.compute_two_sided_proof(key, last[last != 0] > 0)
            ):
                raise Forbidden("the server asks about times without a proof that enough people lie between them")
        return search

    def read_finished_search(self, site: Site, arguments: Arrays) -> GridSearch:
        """Return the result of `read_search`, and raise `Forbidden` if tests remain."""
        search = self.read_search(site, arguments)
        if search.count_tests():
            raise Forbidden("the server asks for sums by time before all periods are tested")
        return search

    def encode_limits(self, site: Site, series: _Series) -> Mask:
        """Return the site's part in the first round. The groups that are present are known from the screening."""
        is_present = np.ones(self.groups, dtype=bool)
        if self.group is not None and isinstance(site, RecodedSite):
            is_present = np.isin(np.arange(self.groups), site.recoding.list_kept(self.group))
        repeats = series.count_repeats()
        if site.read_unfiltered is not None:  # or the verdict would tell whether a filter keeps a person with many rows
            whole = replace(site, train=site.read_unfiltered(), test=site.test.select(np.zeros(0, dtype=np.int64)))
            repeats = np.maximum(repeats, _Series(whole, self.schema, None).count_repeats())
        return time_grid.encode_limits(site.disclosure.own_min_cell, repeats, is_present)

    def _search_alone(self, site: Site) -> GridSearch:
        series = _Series(site, self.schema, self.group)
        search = self.begin_search(site.disclosure.min_cell)
        search.advance(self.encode_limits(site, series))
        while search.count_tests():
            search.advance(series.count_people(search.pending) >= search.threshold)
        return search


def _require_recoded(site: Site) -> RecodedSite:
    if not isinstance(site, RecodedSite):
        raise Forbidden("the server asks about times without a screening")
    return site


def _derive_key(site: Site, verdicts: Floats) -> bytes:
    """Return the key of the round that follows some verdicts. Equal keys imply equal tests of equal rows."""
    from quorate.privacy.secure_aggregation.common.study_key import get_study_key  # needs `cryptography`

    assert site.get_participant is not None
    key = get_study_key(site.get_participant())
    if key is None:
        raise Forbidden("the server asks about times before the sites share a key")
    history = hashlib.sha256(verdicts.astype(np.int8).tobytes()).digest()
    return key + _require_recoded(site).recoding.compute_digest() + b"time grid" + history


class GridAnswer(NamedTuple):
    """A site's numbers for a search, with `Contribution.people`."""

    numbers: Floats
    verdicts: Floats
    people: int


@dataclass(frozen=True)
class GridTestsView:
    """Hands out a site's message for the next round of the search; an empty one without secure aggregation."""

    grid: Grid

    def read(self, site: Site, arguments: Arrays) -> GridAnswer:
        if site.get_participant is None:
            return GridAnswer(np.empty(0), np.empty(0), site.train.count_people())
        from quorate.privacy.secure_aggregation.common.complete_sums import list_study_sites  # needs `cryptography`

        grid = self.grid
        search = grid.read_search(site, arguments)
        series = _Series(site, grid.schema, grid.group)
        if search.rounds:
            counts = series.count_people(search.pending) // search.unit
        else:
            counts = grid.encode_limits(site, series).astype(np.int64)
        own = site.get_participant()
        sites = list_study_sites(own)
        key = _derive_key(site, search.verdicts[: search.rounds])
        message = threshold_tests.encode_two_sided(counts, search.steps, key, sites.index(own.number), len(sites))
        return GridAnswer(message.ravel(), search.verdicts, site.train.count_people())

    def count_support(self, site: Site, data: GridAnswer) -> Support:
        return Support(sums_by_term=True)


@dataclass(frozen=True)
class GridCountsView:
    """Hands out the rows before each cut. The search has counted the people between the cuts.

    Args:
        is_read: Whether the server reads the site's own counts.
    """

    grid: Grid
    is_read: bool = False

    def read(self, site: Site, arguments: Arrays) -> GridAnswer:
        if self.is_read and (site.get_participant is not None or site.disclosure.min_sites > 1):
            raise Forbidden("the server asks for this site's own counts of events")
        search = self.grid.read_finished_search(site, arguments)
        rows = _Series(site, self.grid.schema, self.grid.group).count_rows(search.list_cuts())
        return GridAnswer(rows.astype(np.float64), search.verdicts, site.train.count_people())

    def count_support(self, site: Site, data: GridAnswer) -> Support:
        return Support(sums_by_term=True)
