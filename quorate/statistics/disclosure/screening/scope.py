"""What a study releases, and the tests that follow from it. Server and sites derive the same scope from the recipe."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

import numpy as np

from quorate.privacy.threshold_tests import Counts
from quorate.statistics import Site
from quorate.statistics.cohort_counts import Layout
from quorate.statistics.disclosure.screening.terms import TermCells
from quorate.statistics.inputs.design import Design
from quorate.statistics.inputs.models import Models
from quorate.statistics.inputs.recoding import DECIMALS, RecodedSite, count_ends, count_levels
from quorate.tasks.formula.matrix import Matrix
from quorate.tasks.records import Integers, Records, Schema

CELLS = 0
"""The first stage tests cells: the levels of predictors. At sites with rules, an empty cell fails like a small one."""
COMBINATIONS = 1
"""The second stage, at sites with rules. Before the first, its verdicts would describe a rare cell's people."""
TAIL_POINTS = 80
"""The number of tests for each end of a column; see `tails`."""

_CELL_STEPS = 10  # up to this `min_cell`, tests are exact; above it, they are stricter
_PAIR_STEPS = 3


class Tests(NamedTuple):
    """Tests of one kind.

    Args:
        steps: The largest count that a site contributes; 0 if a test passes only when no site objects.
        blocks: A number for each test, in a shape that broadcasts. Sites shuffle the tests that have the same number,
            so that the server does not learn which of them has failed.
    """

    shape: tuple[int, ...]
    steps: int
    blocks: Integers | None = None


@dataclass(frozen=True)
class Scope:
    """The sums of a study that are screened.

    Args:
        sites: The recipe's `workers`.
        design: The regression; None if the cohort is only described.
        plan_matrix: All terms of the study's analysis plan, which are tested in place of the regression's own.
        has_table_by_group: Whether the study has `describe_by`.
    """

    schema: Schema
    sites: int
    design: Design | None = None
    models: Models = field(default_factory=Models)
    plan_matrix: Matrix | None = None
    has_table_by_group: bool = False

    @cached_property
    def terms(self) -> TermCells | None:
        """The cells of the formula; None without one."""
        if self.design is None or self.design._matrix is None:
            return None
        return TermCells(self.plan_matrix or self.design._matrix)

    @cached_property
    def cells(self) -> list[tuple[int, int]]:
        """The predictor and the level of each cell."""
        return [(index, level) for index, count in enumerate(count_levels(self.schema)) for level in range(count)]

    @cached_property
    def pairs(self) -> Integers:
        """The pairs (m, 2) of cells of different predictors. Only a regression has sums for them."""
        if self.design is None:
            return np.empty((0, 2), dtype=np.int64)
        predictor = np.array([index for index, _ in self.cells])
        return np.argwhere(predictor[:, None] < predictor)

    @property
    def classes(self) -> int:
        """The number of outcomes by which the cohort is described, or which it counts."""
        return len(self.schema.target.categories)

    @property
    def outcome_columns(self) -> int:
        """The number of outcomes that have a column in the cohort's table."""
        return len(Layout(self.schema).outcomes)

    @property
    def separates_sites(self) -> bool:
        """Whether the server can derive one site's sums, even with secure aggregation."""
        return self.design is not None and self.design.separates_sites(self.models)

    def select_complete(self, records: Records) -> Records:
        """Return the rows that have all values."""
        if self.design is not None:
            return self.design.select_complete(records)
        is_complete = np.isfinite(records.values).all(axis=1)
        if self.schema.time is not None:
            is_complete &= np.isfinite(records.time)
        return records.select(np.asarray(is_complete))

    @property
    def has_subgroup(self) -> bool:
        """Whether the model is fitted to a part of the screened rows; see `plan_tests`."""
        return False

    def select_subgroup[AnySite: Site](self, site: AnySite) -> AnySite:
        """Return the site with the rows to which the model is fitted."""
        return site

    def count_for_plan(self, site: RecodedSite, stage: int, counts: dict[str, Counts]) -> dict[str, Counts]:
        """Return a site's part of the tests that an analysis plan adds, given its part of the others."""
        return {}

    def list_tests(self, stage: int) -> dict[str, Tests]:
        """Return the tests of a stage by name; `counting` says what each one counts."""
        tests = self._list_column_tests(stage)
        if self.terms is None:
            return tests
        cells = len(self.terms.names)
        if stage == CELLS:
            tests |= {name: Tests((len(each.names),), _CELL_STEPS) for name, each in self.terms.ranges.items()}
            return tests | {"term_cells": Tests((cells, 3), _CELL_STEPS), "term_sites": Tests((cells,), 1)}
        tests["term_pairs"] = Tests((cells, cells + len(self.cells)), _PAIR_STEPS, self._number_term_pairs())
        tests["term_leverage"] = Tests((1,), 0)
        if self.models.folds:
            tests["fold_terms"] = Tests((cells, self.models.folds), _PAIR_STEPS)
            tests["fold_term_pairs"] = tests["term_pairs"]
        return tests

    def _number_term_pairs(self) -> Integers:
        """Return a number (t, t + cells) that the pairs of cells of the same two terms or predictors share.

        In `job + sex * virus`, the one cell that fails together with the nurses would show the only male nurse's virus.
        """
        assert self.terms is not None
        names = self.terms.names
        terms = [names.index(name) for name in names]
        partners = np.array([*terms, *(len(names) + predictor for predictor, _ in self.cells)], dtype=np.int64)
        return np.asarray(partners[: len(names), None] * len(partners) + partners)

    def _list_column_tests(self, stage: int) -> dict[str, Tests]:
        cells = len(self.cells)
        predictors = len(self.schema.predictors)
        if stage == CELLS:
            return {
                "outcomes": Tests((3,), _CELL_STEPS),
                "varied": Tests((predictors,), _CELL_STEPS),
                "cells": Tests((cells,), _CELL_STEPS),
                "cell_sites": Tests((cells,), 1),
                "cell_outcomes": Tests((cells, 2), _CELL_STEPS),
                "left_out": Tests((3,), _CELL_STEPS),
            }
        ends = count_ends(self.schema)
        tests = {
            "leverage": Tests((predictors + 2,), 0),
            "third_values": Tests((predictors,), _PAIR_STEPS),
            "decimals": Tests(((predictors + 2) * DECIMALS,), _PAIR_STEPS),
            "tails": Tests((ends, TAIL_POINTS), 1, np.arange(ends)[:, None]),
            "own_cells": Tests((cells,), 0),
            "pairs": Tests((len(self.pairs),), _PAIR_STEPS),
            "classes": Tests((self.classes,), _CELL_STEPS),
            "cell_classes": Tests((cells, self.outcome_columns), _CELL_STEPS),
        }
        if self.models.folds:
            tests["fold_sites"] = Tests((self.models.folds,), 1)
            tests["fold_cells"] = Tests((cells + 2, self.models.folds), _PAIR_STEPS)
            tests["fold_pairs"] = Tests((len(self.pairs),), _PAIR_STEPS)
            tests["fold_leverage"] = Tests((1,), 0)
        return tests
