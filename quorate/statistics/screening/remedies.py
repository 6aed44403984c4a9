"""Chooses what to merge, drop or leave out when tests of a screening have failed, and keeps the reasons."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

import numpy as np

from quorate.core.errors import DataError
from quorate.statistics.advice import locate_min_cell, name_screened_terms
from quorate.statistics.disclosure.screening.scope import CELLS, Scope
from quorate.statistics.inputs.recoding import DECIMALS, Recoding
from quorate.statistics.regression.labels import list_names
from quorate.statistics.screening.merging import Merges
from quorate.statistics.suppression import Mask
from quorate.tasks.data_gate.column_settings import toml_key

LARGE = 10
"""A category is large, and is never merged into another, if it has this multiple of `min_cell` people."""

type Cell = tuple[int, int]
"""A predictor, and one of its levels."""


class Remedies:
    """A recoding that changes with each failed test.

    The choices depend on the order of the categories, but not on a regression's `reference`, so that studies of the
    same columns merge alike.

    Args:
        has_old_sites: Whether the study began with a site of version 0.6, and so can't switch to true values.
    """

    def __init__(self, scope: Scope, recoding: Recoding, has_old_sites: bool = False) -> None:
        self._scope = scope
        self._has_old_sites = has_old_sites
        self.recoding = recoding
        self.causes: dict[int, list[str]] = {}
        """Why each predictor was changed, with the rule that decides it."""
        self.is_large: Mask | None = None
        """Whether each cell is large before any merge; see `needs_sizes`."""
        predictors = enumerate(scope.schema.predictors)
        self._merges = {index: Merges(variable) for index, variable in predictors if variable.categories}
        self._few = f"fewer than {recoding.min_cell} people"
        self._rule = f"`min_cell` in {locate_min_cell(scope.schema, recoding.has_rules)}"

    def needs_sizes(self, stage: int, failed: Mapping[str, Mask]) -> bool:
        """Return whether `is_large` must be set before `apply`, because a category that is not rare has failed."""
        if self.is_large is not None:
            return False
        if stage == CELLS:
            has_failed = (failed["cell_sites"] | failed["cell_outcomes"].any(axis=1)) & ~failed["cells"]
        else:
            has_failed = failed["own_cells"].copy()
            has_failed[self._scope.pairs[failed["pairs"]]] = True
        return any(self._list_levels(predictor, has_failed) for predictor in self._merges)

    def apply(self, stage: int, failed: Mapping[str, Mask]) -> None:
        """Change the recoding, given which tests of a stage have failed.

        Raises:
            DataError: If the target or the time rests on a few people, or a term of the formula does.
        """
        causes = {name for name, each in failed.items() if each.any()}
        if all(name.startswith("term_") for name in causes):
            if "term_pairs" not in causes or not self._move_guests(self._list_term_hosts(failed["term_pairs"])):
                self._refuse_terms(min(causes), failed[min(causes)])
        elif stage == CELLS:
            self._mend_cells(failed)
        else:
            self._mend_combinations(failed)

    def _list_term_hosts(self, has_failed: Mask) -> set[Cell]:
        """Return the cells of predictors that are part of the failed pairs (t, t + cells) of the formula.

        All pairs of two terms fail together. Only cells with guests are returned, so that a guest moves one step.
        """
        assert self._scope.terms is not None
        cells = {self._scope.cells[each] for each in np.flatnonzero(has_failed[:, len(has_failed) :].any(axis=0))}
        for term_cell in np.flatnonzero(has_failed.any(axis=1)).tolist():
            cells.update(self._scope.terms.list_levels(term_cell))
        return {(predictor, level) for predictor, level in cells if self.recoding.levels[predictor].count(level) > 1}

    def _refuse_terms(self, test: str, has_failed: Mask) -> None:
        assert self._scope.terms is not None
        hint = f"remove the term from {name_screened_terms(self._scope.schema)}, or lower the limit that is named"
        if test == "term_leverage":
            hint = (
                f"remove the term from {name_screened_terms(self._scope.schema)}, or exclude extreme values with `rows`"
                f" in [{self._scope.schema._section}]"
            )
            raise DataError(
                "the functions or interactions of `formula` single out a few people at a site (its rules `max_leverage`"
                " and `min_pair`)",
                hint,
            )
        first = np.argwhere(has_failed)[0]
        if test in self._scope.terms.ranges:
            raise DataError(
                f"`{self._scope.terms.ranges[test].names[first[0]]}` in `formula` has too few people between two knots"
                " or thresholds, or beyond an outer knot (the sites' rules `min_cell` and `min_pair`)",
                f"in {name_screened_terms(self._scope.schema)}, use fewer knots, or move the outer knots inwards, or"
                " put a threshold on a knot",
            )
        names = [
            *self._scope.terms.names,
            *(self._scope.schema.predictors[index].name for index, _ in self._scope.cells),
        ]
        cause = {
            "term_cells": f"has {self._few}, overall or with one outcome ({self._rule})",
            "term_sites": f"occurs at fewer than {self.recoding.min_sites} sites (their rule `min_sites`)",
            "term_pairs": f"shares too few people with one of `{names[first[-1]]}` (the sites' rule `min_pair`)",
        }[test]
        term = names[first[0]]
        raise DataError(f"`{term}` in `formula` would reveal a small count: one of its values or ranges {cause}", hint)

    def _mend_cells(self, failed: Mapping[str, Mask]) -> None:
        if failed["outcomes"].any():
            raise DataError(
                f"the results would reveal a small count: among the complete rows, {self._few} have the rarer values"
                f" of `{self._scope.schema.target.name}` ({self._rule})",
                "include more people, or choose another outcome, or lower the limit that is named",
            )
        if failed["left_out"].any():
            self.recoding = replace(self.recoding, describes_all_rows=False)
        for predictor in range(len(self.recoding.levels)):
            if failed["varied"][predictor]:
                also = ", and `site_sums` if it is constant at each site" if self.recoding.min_sites > 1 else ""
                self._drop(predictor, f"{self._few} differ from their site's usual value ({self._rule}{also})")
            else:
                self._mend_levels(predictor, failed)

    def _mend_levels(self, predictor: int, failed: Mapping[str, Mask]) -> None:
        rare = self._list_levels(predictor, failed["cells"])
        local = self._list_levels(predictor, failed["cell_sites"] & ~failed["cells"])
        one_sided = self._list_levels(predictor, failed["cell_outcomes"].any(axis=1) & ~failed["cells"])
        if local:
            cause = (
                f"fewer than {self.recoding.min_sites} sites contribute to {self._name_levels(predictor, local)}, so"
                " that its sums would be theirs (the sites' rules `min_sites` and `site_sums`)"
            )
            self._note(predictor, cause)
        if one_sided:
            values = self._name_levels(predictor, one_sided)
            self._note(predictor, f"{values} has {self._few} with one of the outcomes ({self._rule})")
        self._merge(predictor, sorted({*rare, *local, *one_sided}), rare)

        # Sites with rules don't tell whether anybody has an unlisted category, so its merge is no finding.
        unlisted = len(self._scope.schema.predictors[predictor].categories)
        may_be_empty = self.recoding.has_rules and rare == [unlisted]
        is_unexplained = self.recoding.is_dropped(predictor) and predictor not in self.causes
        if rare and (is_unexplained or not may_be_empty):
            self._note(predictor, f"{self._few} have one of its values ({self._rule})")

    def _mend_combinations(self, failed: Mapping[str, Mask]) -> None:
        """Mend the first kind of failure, which may also be the cause of the later ones."""
        schema = self._scope.schema
        few = f"fewer than {self.recoding.min_pair} people"
        if failed["own_cells"].any() or failed["third_values"].any():
            for predictor in range(len(schema.predictors)):
                cause = f"the server can derive each site's sums, and one has {few} with a value (its rule `min_pair`)"
                levels = self._list_levels(predictor, failed["own_cells"])
                if levels and not self._move_guests({(predictor, level) for level in levels}):
                    self._note(predictor, cause)
                    self._merge(predictor, levels)
                if failed["third_values"][predictor]:
                    self._drop(predictor, f"{few} differ from its two usual values (the sites' rule `min_pair`)")
        elif failed["pairs"].any():
            self._mend_pairs(failed["pairs"])
        elif any(failed[name].any() for name in ("leverage", "decimals", "tails")):
            self._mend_extremes(failed)
        else:
            if failed["classes"].any() or failed["cell_classes"].any():
                self.recoding = replace(self.recoding, has_outcome_columns=False)
            if any(each.any() for name, each in failed.items() if name.startswith("fold_")):
                self.recoding = replace(self.recoding, has_folds=False)

    def _mend_extremes(self, failed: Mapping[str, Mask]) -> None:
        """Ask the operators for a regression's true values. A cohort's table alone withholds the columns instead."""
        needs_true_values = self._scope.design is not None and not self.recoding.has_true_values
        if needs_true_values and not self._has_old_sites:
            self.recoding = replace(self.recoding, has_true_values=True)
            return
        if failed["leverage"].any():
            self._drop_isolating(failed["leverage"])
            return
        if needs_true_values:
            raise DataError(
                "a person has an extreme or unusually precise value, and the study began with a site of version 0.6."
                " That version would limit or round the value, which falsifies the coefficients",
                "run the study again; or exclude such values with `rows`",
            )
        is_finer = np.asarray(failed["decimals"].reshape(-1, DECIMALS).any(axis=1))
        remedy = "a study with the program `regression` asks the sites' operators for its true values"
        if is_finer[-2:].any():
            raise DataError(f"a few people's target or time has more decimals than all others'; {remedy}")
        is_far = failed["tails"][:-1].any(axis=1).reshape(-1, 2).any(axis=1)
        cause = "a person's value is far from all others, or has more decimals (`max_leverage`, `min_pair`)"
        for predictor in np.flatnonzero(is_far | is_finer[:-2]).tolist():
            self._drop(predictor, f"{cause}; {remedy}")

    def _drop_isolating(self, is_isolating: Mask) -> None:
        schema = self._scope.schema
        for variable, has_failed in zip((schema.target, schema.time), is_isolating[-2:], strict=True):
            if has_failed and variable is not None:
                raise DataError(
                    f"sums of `{variable.name}` would reveal a few people with extreme values (the sites' rule"
                    " `max_leverage`)",
                    f"limit them with rows = {{{toml_key(variable.name)} = {{max = ...}}}} in [{schema._section}],"
                    " or ask the sites for max_leverage = 1",
                )
        cause = (
            "it singles out a few people at a site, by extreme values or together with other columns (that site's rule"
            " `max_leverage`)"
        )
        for predictor in np.flatnonzero(is_isolating[:-2]).tolist():
            self._drop(predictor, cause)

    def _mend_pairs(self, has_failed: Mask) -> None:
        """Try other hosts for merged categories, then merge small ones, and drop a predictor if nothing else helps."""
        cells = self._scope.cells
        pairs = [(cells[first], cells[second]) for first, second in self._scope.pairs[has_failed]]
        moved = self._move_guests({cell for pair in pairs for cell in pair})
        pairs = [pair for pair in pairs if moved.isdisjoint(pair)]
        while pairs:
            failures = Counter(cell for pair in pairs for cell in pair)
            small = [cell for cell in failures if self._can_merge(cell)]
            ranked = sorted(small or failures, key=lambda cell: (failures[cell], cell), reverse=True)
            predictor = ranked[0][0]
            partner = next(cell[0] for pair in pairs if ranked[0] in pair for cell in pair if cell[0] != predictor)
            # Among many levels, several are merged at once, so that a few attempts suffice.
            levels = [level for index, level in ranked if index == predictor]
            levels = levels[: 1 + len(levels) // 4]
            cause = (
                f"fewer than {self.recoding.min_pair} people share {self._name_levels(predictor, levels)} with a value"
                f" of `{self._scope.schema.predictors[partner].name}` (the sites' rule `min_pair`)"
            )
            self._note(predictor, cause)
            self._merge(predictor, levels)
            pairs = [pair for pair in pairs if predictor not in (pair[0][0], pair[1][0])]

    def _move_guests(self, hosts: Collection[Cell]) -> set[Cell]:
        """Count what was merged into some cells with other hosts, and return the cells that have lost guests."""
        moved = set()
        for predictor, level in sorted(hosts):
            if predictor not in self._merges or self.recoding.is_dropped(predictor):
                continue
            if self._merges[predictor].move_guests(level):
                self.recoding = self.recoding.with_levels(predictor, self._merges[predictor].levels)
                moved.add((predictor, level))
        return moved

    def _list_levels(self, predictor: int, has_failed: Mask) -> list[int]:
        """Return the levels of a predictor among the failed cells."""
        failed = [self._scope.cells[each] for each in np.flatnonzero(has_failed)]
        return [level for index, level in failed if index == predictor]

    def _list_large(self, predictor: int, levels: Collection[int]) -> list[str]:
        """Return the names of the large categories that are counted with some levels."""
        if self.is_large is None:
            return []
        large = self._list_levels(predictor, self.is_large)
        categories = enumerate(self._scope.schema.predictors[predictor].categories)
        return [
            name for level, name in categories if level in large and self.recoding.levels[predictor][level] in levels
        ]

    def _name_levels(self, predictor: int, levels: Collection[int]) -> str:
        """Return words for failed levels. Large ones are named, since no merge shows which ones to exclude."""
        large = self._list_large(predictor, levels)
        if len(large) > 1:
            return f"each of {list_names(large)}"
        return list_names(large) or "one of its values"

    def _can_merge(self, cell: Cell) -> bool:
        predictor, level = cell
        return len(self.recoding.list_kept(predictor)) > 2 and not self._list_large(predictor, [level])

    def _merge(self, predictor: int, levels: Sequence[int], rare: Collection[int] = ()) -> None:
        """Merge failed levels; drop their predictor if one of them is large, or a single level would remain."""
        if not levels:
            return
        if all(self._can_merge((predictor, level)) for level in levels):
            self._merges[predictor].merge(levels, rare)
            self.recoding = self.recoding.with_levels(predictor, self._merges[predictor].levels)
            if not self.recoding.is_dropped(predictor):
                return
        self.recoding = self.recoding.drop(predictor)

    def _drop(self, predictor: int, cause: str) -> None:
        self.recoding = self.recoding.drop(predictor)
        self._note(predictor, cause)

    def drop_constant(self, has_people: Mask) -> None:
        """Drop the changed predictors that have people in one cell only; sites without rules allow empty cells."""
        for predictor in self.causes:
            if len(self._list_levels(predictor, has_people)) < 2:
                self.recoding = self.recoding.drop(predictor)

    def _note(self, predictor: int, cause: str) -> None:
        causes = self.causes.setdefault(predictor, [])
        if cause not in causes:
            causes.append(cause)
