"""A site's counts for the tests of a screening: the people behind each entry of the study's sums."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property
from operator import attrgetter

import numpy as np

from quorate.privacy.threshold_tests import Counts
from quorate.statistics.disclosure.answers.cells import (
    choose_basis,
    mark_cells,
    mark_finer,
    mark_numbers,
    mark_unusual,
)
from quorate.statistics.disclosure.screening.isolation import (
    find_isolating_variables,
    has_enough_people,
    has_isolating_terms,
)
from quorate.statistics.disclosure.screening.scope import CELLS, Scope
from quorate.statistics.disclosure.screening.strays import Strays
from quorate.statistics.disclosure.screening.tails import count_tails
from quorate.statistics.disclosure.screening.terms import RANGES
from quorate.statistics.inputs.recoding import RecodedSite
from quorate.statistics.suppression import Mask
from quorate.tasks.people.counting import count_people_in, count_shared_people
from quorate.tasks.people.identities import get_people
from quorate.tasks.people.leverage import ISOLATED
from quorate.tasks.records import Integers, Records


def count_for_tests(scope: Scope, site: RecodedSite, stage: int) -> dict[str, Counts]:
    """Return a site's part of each test of `Scope.list_tests`."""
    counts = _count_for_design(scope, site, stage)
    return counts | scope.count_for_plan(site, stage, counts)


def _count_for_design(scope: Scope, site: RecodedSite, stage: int) -> dict[str, Counts]:
    census = _Census(scope, site)
    if stage == CELLS:
        return census.count_cells() | census.count_term_cells()
    counts = census.count_combinations() | census.count_term_combinations()
    if scope.models.folds:
        counts |= census.count_folds(counts["pairs"], counts["leverage"])
    return counts


def _object(is_unsafe: Mask) -> Counts:
    """Return the part of tests that fail if any site objects."""
    return Counts(np.zeros(is_unsafe.shape, dtype=np.int64), 1, is_unsafe)


class _Census:
    """The complete rows of a site, with their people, cells and outcomes."""

    def __init__(self, scope: Scope, site: RecodedSite) -> None:
        self._scope = scope
        self._site = site
        self._recoding = site.recoding
        self._rows = scope.select_complete(site.train)
        self._people = get_people(self._rows)
        self._cells = self._mark_cells(self._rows)
        self._outcomes = self._mark_outcomes(self._rows)

    @cached_property
    def _table(self) -> Records:
        """The rows that decide what is empty or extreme.

        At a site with rules, these include the rows that a filter or missing values leave out. Otherwise, a verdict
        would tell whether an unusual person is among those.
        """
        if not self._recoding.has_rules:
            return self._rows
        if self._site.read_unfiltered is None:
            return self._site.train
        return self._site.read_unfiltered()

    @cached_property
    def _strays(self) -> Strays:
        site = self._site.original
        table = site.train if site.read_unfiltered is None else site.read_unfiltered()
        return Strays(self._scope.schema, self._recoding, table)

    @cached_property
    def _paired_rows(self) -> Records:
        """The complete rows as they count in interactions and in pairs of cells."""
        if not self._recoding.has_rules:
            return self._rows
        original = self._site.original.train
        complete = original.select(np.isin(original.position, self._rows.position))
        return self._strays.hide(complete)

    def _mark_cells(self, records: Records) -> Mask:
        return mark_cells(self._scope.schema, records, self._rows, self._table)

    def _mark_term_pairs(self, records: Records) -> tuple[Mask, Mask]:
        """Return the cells (n, t) of the formula, and all cells (n, t + cells) with which they form pairs."""
        assert self._scope.terms is not None
        own = self._scope.terms.mark(records, self._rows, self._table, self._recoding)
        return own, np.hstack([own, self._mark_cells(records)])

    @cached_property
    def _is_tested_number(self) -> Mask:
        """Whether each predictor (p,) is a number that the study uses.

        If the server may derive a site's sums, a number may be constant at each site.
        """
        predictors = enumerate(self._scope.schema.predictors)
        is_used = [not (each.categories or self._recoding.is_dropped(index)) for index, each in predictors]
        is_tested = np.array(is_used, dtype=bool)
        if self._recoding.min_sites == 1:
            is_tested &= mark_unusual(self._table.values, 1).any(axis=0)
        return is_tested

    @cached_property
    def _is_used(self) -> Mask:
        """Whether the study has sums for each cell (cells,)."""
        is_used = []
        for index, level in self._scope.cells:
            if self._scope.schema.predictors[index].categories:
                is_used.append(level in self._recoding.levels[index] and not self._recoding.is_dropped(index))
            else:
                is_used.append(self._is_tested_number[index])
        return np.array(is_used, dtype=bool)

    @cached_property
    def _is_outcome_used(self) -> Mask:
        """Whether the study has sums for each of the outcome's cells (2,). Cox regression has none for censorings."""
        design = self._scope.design
        if design is None:
            return np.full(2, not self._scope.classes)
        return np.array([design.family != "cox", True])

    def _mark_outcomes(self, records: Records) -> Mask:
        """Return the outcome's two cells (n, 2): without and with the event, or those of a number."""
        design = self._scope.design
        if self._scope.classes == 2:
            is_event = records.target == self._scope.schema.event
            return np.column_stack([~is_event, is_event])
        read = attrgetter("target") if design is None else design.read_outcome
        return mark_numbers(read(records), choose_basis(read(self._rows), read(self._table)))

    def _require(self, counts: Integers, least: int, is_used: Mask | bool = True) -> Counts:
        """Return the part of tests that counts are not small. If a site has rules, a count of 0 is small, too."""
        is_required = ((counts > 0) | self._recoding.has_rules) & is_used & (least > 1)
        return Counts(counts, least, is_required)

    def _waive_if_approved(self, counts: Counts) -> Counts:
        """Return the part of tests of extreme values, none of which a site requires if its operator has approved them.

        A resumed study that began with sites of 0.6 can't switch to true values, and would otherwise fail.
        """
        if self._scope.design is None or not self._site.disclosure._has_true_values:
            return counts
        return Counts(counts.counts, counts.least, np.zeros_like(counts.is_required))

    def count_cells(self) -> dict[str, Counts]:
        """Count the people with each outcome, in each cell, and in each cell by outcome."""
        least = self._recoding.min_cell
        in_cells = count_people_in(self._people, self._cells)
        by_outcome = count_shared_people(self._people, self._cells, self._outcomes)
        is_crossed = np.outer(self._is_used, self._is_outcome_used) & (self._scope.design is not None)
        varied = count_people_in(self._people, mark_unusual(self._rows.values, 1))
        outcomes = np.hstack([self._outcomes, mark_unusual(self._rows.target[:, None], 1)])
        is_number = self._is_outcome_used.all() and self._scope.classes != 2
        # Under a filter, one person must not decide whether this site counts.
        contributes = in_cells > int(self._site.read_unfiltered is not None)
        return {
            "outcomes": self._require(
                count_people_in(self._people, outcomes), least, np.append(self._is_outcome_used, is_number)
            ),
            "varied": self._require(varied, least, self._is_tested_number),
            "cells": self._require(in_cells, least, self._is_used),
            "cell_sites": self._require(contributes.astype(np.int64), self._recoding.min_sites, self._is_used),
            "cell_outcomes": self._require(by_outcome, least, is_crossed),
            "left_out": self._count_left_out(),
        }

    def _count_left_out(self) -> Counts:
        """Count the people whom the cohort's table would have beyond the complete rows: all, and by outcome."""
        counts = np.zeros(3, dtype=np.int64)
        if self._recoding.describes_all_rows:
            for records in (self._site.train, self._site.test):
                is_incomplete = ~np.isin(records.position, self._scope.select_complete(records).position)
                cells = np.column_stack([is_incomplete, self._mark_outcomes(records) & is_incomplete[:, None]])
                counts += count_people_in(get_people(records), cells)
        return Counts(counts, self._recoding.min_cell, counts > 0)

    def count_combinations(self) -> dict[str, Counts]:
        """Count the people in pairs of cells and in the cohort's table, and look for columns that single people out."""
        scope = self._scope
        recoding = self._recoding
        in_cells = count_people_in(self._people, self._cells)
        is_readable = scope.separates_sites or self._site.get_participant is None
        is_small_here = (in_cells > 0) & (in_cells < self._site.disclosure.min_pair) & self._is_used

        # The sum of squares, minus a multiple of the sum, leaves the people who have a third value.
        with_third_value = count_people_in(self._people, mark_unusual(self._rows.values, 2))
        has_third_value = mark_unusual(self._table.values, 2).any(axis=0) & self._is_tested_number

        classes = self._rows.target[:, None] == np.arange(scope.classes)
        by_class = count_shared_people(self._people, self._cells, classes[:, : scope.outcome_columns])
        is_described = recoding.has_outcome_columns
        return {
            "leverage": _object(self._find_isolating()),
            "third_values": self._require(with_third_value, recoding.min_pair, has_third_value),
            "decimals": self._waive_if_approved(self._count_finer()),
            "tails": self._waive_if_approved(count_tails(scope, self._site, self._rows, self._table)),
            "own_cells": _object(is_small_here & is_readable),
            "pairs": self._count_pairs(),
            "classes": self._require(count_people_in(self._people, classes), recoding.min_cell, is_described),
            "cell_classes": self._require(by_class, recoding.min_cell, self._is_used[:, None] & is_described),
        }

    def _count_finer(self) -> Counts:
        """Count the people whose numbers need more decimals, wherever somebody in the whole table does."""
        counts = count_people_in(self._people, mark_finer(self._rows))
        is_tested = mark_finer(self._table).any(axis=0) & (not self._recoding.has_true_values)
        return self._require(counts, self._recoding.min_pair, np.asarray(is_tested))

    def count_term_cells(self) -> dict[str, Counts]:
        """Count the people in each cell of the formula: all, and by outcome."""
        terms = self._scope.terms
        if terms is None:
            return {}
        recoding = self._recoding
        cells = terms.mark(self._paired_rows, self._rows, self._table, recoding)
        is_used = terms.find_used(recoding) & (recoding.has_rules | ~terms.is_smooth)
        counts = count_shared_people(self._people, cells, np.insert(self._outcomes, 0, True, axis=1))
        is_crossed = np.outer(is_used, np.append(True, self._is_outcome_used))
        contributes = counts[:, 0] > int(self._site.read_unfiltered is not None)
        in_ranges = {}
        for test, ranges in terms.ranges.items():
            people = count_people_in(self._people, ranges.mark(self._rows, self._rows, self._table, recoding))
            least = recoding.min_cell if test == RANGES else recoding.min_pair
            in_ranges[test] = self._require(people, least, ranges.find_used(recoding) & recoding.has_rules)
        return in_ranges | {
            "term_cells": self._require(counts, recoding.min_cell, is_crossed),
            "term_sites": self._require(contributes.astype(np.int64), recoding.min_sites, is_used),
        }

    def count_term_combinations(self) -> dict[str, Counts]:
        """Count the people who share a cell of the formula with any cell, and look for terms that single people out."""
        scope = self._scope
        if scope.terms is None:
            return {}
        recoding = self._recoding
        own, partners = self._mark_term_pairs(self._paired_rows)
        is_used = scope.terms.find_used(recoding)
        is_modelled = np.isin([index for index, _ in scope.cells], scope.terms.predictors)
        is_paired = np.outer(is_used, np.append(is_used, self._is_used & is_modelled))
        occurs = np.zeros_like(is_paired)
        for table in self._strays.list_possible_tables(self._table):
            occurs |= count_shared_people(np.arange(len(table)), *self._mark_term_pairs(table)) > 0
        is_paired &= occurs

        limits = self._site.disclosure
        is_unsafe = any(has_isolating_terms(scope, recoding, each, limits) for each in (self._table, self._rows))
        if scope.separates_sites or self._site.get_participant is None:
            in_cells = count_people_in(self._people, self._mark_term_pairs(self._rows)[0])
            is_unsafe |= bool(((in_cells > 0) & (in_cells < limits.min_pair) & is_used).any())
        counts = {
            "term_pairs": self._require(count_shared_people(self._people, own, partners), recoding.min_pair, is_paired),
            "term_leverage": _object(np.array([is_unsafe])),
        }
        if scope.models.folds:
            fold = scope.models.assign_folds(self._site, self._rows, scope.schema)
            in_fold = fold[:, None] == np.arange(scope.models.folds)
            by_fold = count_shared_people(self._people, own, in_fold)
            counts["fold_terms"] = self._require(by_fold, recoding.min_pair, is_used[:, None] & recoding.has_folds)
            without = [count_shared_people(self._people[rows], own[rows], partners[rows]) for rows in ~in_fold.T]
            least = min(2, recoding.min_pair)
            counts["fold_term_pairs"] = self._require(np.min(without, axis=0), least, is_paired & recoding.has_folds)
        return counts

    def _find_isolating(self) -> Mask:
        """Return which of the predictors, the target and the time (p + 2,) single out a few people."""
        limits = self._site.disclosure
        found = find_isolating_variables(self._scope, self._recoding, self._table, limits)
        if not found and len(self._table) != len(self._rows):
            found = find_isolating_variables(self._scope, self._recoding, self._rows, limits)
        return np.isin(np.arange(len(self._scope.schema.predictors) + 2), list(found))

    def _count_in_pairs(self, people: Integers, cells: Mask) -> Integers:
        """Return the number of people (m,) in each of `Scope.pairs`."""
        first, second = self._scope.pairs.T
        if not len(first):
            return np.zeros(0, dtype=np.int64)
        return np.asarray(count_shared_people(people, cells, cells)[first, second])

    def _count_pairs(self) -> Counts:
        """Count the people behind each entry of the Hessian, whose weights are functions of all their predictors."""
        occurs = np.zeros(len(self._scope.pairs), dtype=bool)
        for table in self._strays.list_possible_tables(self._table):
            occurs |= self._count_in_pairs(np.arange(len(table)), self._mark_cells(table)) > 0
        is_used = self._is_used[self._scope.pairs].all(axis=1)
        counts = self._count_in_pairs(self._people, self._mark_cells(self._paired_rows))
        return self._require(counts, self._recoding.min_pair, occurs & is_used)

    def count_folds(self, pairs: Counts, leverage: Counts) -> dict[str, Counts]:
        """Count the people in each fold, whose sums are the difference of two models', and in each model's pairs."""
        recoding = self._recoding
        fold = self._scope.models.assign_folds(self._site, self._rows, self._scope.schema)
        in_fold = fold[:, None] == np.arange(self._scope.models.folds)
        by_fold = count_shared_people(self._people, np.hstack([self._cells, self._outcomes]), in_fold)
        is_used = np.append(self._is_used, self._is_outcome_used)[:, None] & recoding.has_folds
        without_fold = [self._count_in_pairs(self._people[~each], self._cells[~each]) for each in in_fold.T]
        # While a column singles somebody out, a verdict on the folds would tell whether the study has this person.
        is_unsafe = leverage.is_required.any() or any(
            self._is_unsafe_fold(self._rows.select(each)) for each in in_fold.T if each.any()
        )
        return {
            "fold_sites": self._require(in_fold.any(axis=0).astype(np.int64), recoding.min_sites, recoding.has_folds),
            "fold_cells": self._require(by_fold, recoding.min_pair, is_used),
            "fold_pairs": self._require(
                np.min(without_fold, axis=0), min(2, recoding.min_pair), pairs.is_required & recoding.has_folds
            ),
            "fold_leverage": _object(np.array([is_unsafe])),
        }

    def _is_unsafe_fold(self, records: Records) -> bool:
        """Return whether a combination of columns is 0 for all people of a fold but one."""
        own = self._site.disclosure
        if own.max_leverage >= 1 or own.min_cell < 2:
            return False
        limits = replace(own, min_cell=2, max_leverage=ISOLATED)
        if not has_enough_people(self._recoding, records, limits):
            return True
        if has_isolating_terms(self._scope, self._recoding, records, limits):
            return True
        return bool(find_isolating_variables(self._scope, self._recoding, records, limits))
