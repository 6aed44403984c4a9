"""Chooses what to merge, drop or leave out when tests of a screening have failed, and keeps the reasons."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from quorate._disclosure.screening.decimals import EXACT
from quorate._disclosure.screening.recoding import Recoding
from quorate._disclosure.screening.scope import CELLS, Scope
from quorate.core.errors import DataError
from quorate.statistics.suppression import Mask


class Remedies:
    """A recoding that becomes coarser with each failed test.

    The choices depend on the order of the categories, but not on a regression's `reference`, so that studies of the
    same columns merge alike.
    """

    def __init__(self, scope: Scope, recoding: Recoding) -> None:
        self._scope = scope
        self.recoding = recoding
        self.causes: dict[int, list[str]] = {}
        """Why each predictor was changed, with the rule that decides it."""
        where = "in [study] and in the sites' rules" if recoding.has_rules else "in [study]"
        self._few = f"fewer than {recoding.min_cell} people"
        self._rule = f"`min_cell` {where}"

    def apply(self, stage: int, failed: Mapping[str, Mask]) -> None:
        """Change the recoding, given which tests of a stage have failed.

        Raises:
            DataError: If the target or the time rests on a few people, or a term of the formula does.
        """
        causes = {name for name, each in failed.items() if each.any()}
        if all(name.startswith("term_") for name in causes):
            self._refuse_terms(min(causes), failed[min(causes)])
        elif stage == CELLS:
            self._mend_cells(failed)
        else:
            self._mend_combinations(failed)

    def _refuse_terms(self, test: str, has_failed: Mask) -> None:
        assert self._scope.terms is not None
        hint = "leave out the term, merge categories, move knots inwards, or lower the limit that is named"
        if test == "term_leverage":
            raise DataError(
                "the functions or interactions of `formula` single out a few people at a site (its rules `max_leverage`"
                " and `min_pair`)",
                hint,
            )
        first = np.argwhere(has_failed)[0]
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
                "include more rows, choose another `target`, or lower `min_cell`",
            )
        if failed["left_out"].any():
            self.recoding = replace(self.recoding, describes_all_rows=False)
        few_sites = (
            f"fewer than {self.recoding.min_sites} sites contribute to one of its values, so that its sums would be"
            " theirs (the sites' rules `min_sites` and `site_sums`)"
        )
        for predictor in range(len(self.recoding.levels)):
            rare = self._list_levels(predictor, failed["cells"])
            local = self._list_levels(predictor, failed["cell_sites"])
            one_sided = self._list_levels(predictor, np.asarray(failed["cell_outcomes"].any(axis=1)))
            if failed["varied"][predictor]:
                also = ", and `site_sums` if it is constant at each site" if self.recoding.min_sites > 1 else ""
                self._drop(predictor, f"{self._few} differ from their site's usual value ({self._rule}{also})")
            elif rare:
                self._merge_rare(predictor, rare)
            elif local:
                self._merge(predictor, local, few_sites)
            elif one_sided:
                cause = f"one of its values has {self._few} with one of the outcomes ({self._rule})"
                self._merge(predictor, one_sided, cause)

    def _mend_combinations(self, failed: Mapping[str, Mask]) -> None:
        """Mend the first kind of failure, which may also be the cause of the later ones."""
        schema = self._scope.schema
        few = f"fewer than {self.recoding.min_pair} people"
        if failed["own_cells"].any() or failed["third_values"].any():
            for predictor in range(len(schema.predictors)):
                cause = f"the server can derive each site's sums, and one has {few} with a value (its rule `min_pair`)"
                self._merge(predictor, self._list_levels(predictor, failed["own_cells"]), cause)
                if failed["third_values"][predictor]:
                    self._drop(predictor, f"{few} differ from its two usual values (the sites' rule `min_pair`)")
        elif failed["pairs"].any():
            self._merge_pairs(failed["pairs"])
        elif failed["leverage"].any():
            self._drop_isolating(failed["leverage"])
        elif failed["decimals"].any():
            self._round(failed["decimals"].reshape(-1, EXACT))
        else:
            if failed["classes"].any() or failed["cell_classes"].any():
                self.recoding = replace(self.recoding, has_outcome_columns=False)
            if any(each.any() for name, each in failed.items() if name.startswith("fold_")):
                self.recoding = replace(self.recoding, has_folds=False)

    def _round(self, has_failed: Mask) -> None:
        """Round each column to the fewest decimals (columns, EXACT) that too few people exceed."""
        decimals = np.where(has_failed.any(axis=1), has_failed.argmax(axis=1), self.recoding.decimals)
        self.recoding = replace(self.recoding, decimals=tuple(decimals.tolist()))

    def _drop_isolating(self, is_isolating: Mask) -> None:
        schema = self._scope.schema
        for variable, has_failed in zip((schema.target, schema.time), is_isolating[-2:], strict=True):
            if has_failed and variable is not None:
                raise DataError(
                    f"sums of `{variable.name}` would reveal a few people with extreme values (the sites' rule"
                    " `max_leverage`)",
                    f"limit them with rows = {{{variable.name} = {{max = ...}}}} in [task], or ask the sites for"
                    " max_leverage = 1",
                )
        cause = (
            "it singles out a few people at a site, by extreme values or together with other columns (that site's rule"
            " `max_leverage`)"
        )
        for predictor in np.flatnonzero(is_isolating[:-2]).tolist():
            self._drop(predictor, cause)

    def _merge_pairs(self, has_failed: Mask) -> None:
        """Merge cells until each failed pair has a changed predictor; drop a predictor only if nothing else helps."""
        cells = self._scope.cells
        pairs = [(cells[first], cells[second]) for first, second in self._scope.pairs[has_failed]]
        while pairs:
            failures = Counter(cell for pair in pairs for cell in pair)
            ranked = [(len(self.recoding.list_kept(cell[0])) > 2, count, cell) for cell, count in failures.items()]
            predictor, level = max(ranked)[2]
            partner = next(
                cell[0] for pair in pairs if (predictor, level) in pair for cell in pair if cell[0] != predictor
            )
            cause = (
                f"fewer than {self.recoding.min_pair} people share one of its values with one of"
                f" `{self._scope.schema.predictors[partner].name}` (the sites' rule `min_pair`)"
            )
            # Among many levels, several are merged at once, so that a few attempts suffice.
            levels = [cell[1] for _, _, cell in sorted(ranked, reverse=True) if cell[0] == predictor]
            self._merge(predictor, levels[: 1 + len(levels) // 4], cause)
            pairs = [pair for pair in pairs if predictor not in (pair[0][0], pair[1][0])]

    def _list_levels(self, predictor: int, has_failed: Mask) -> list[int]:
        """Return the levels of a predictor among the failed cells."""
        failed = [self._scope.cells[each] for each in np.flatnonzero(has_failed)]
        return [level for index, level in failed if index == predictor]

    def _merge_rare(self, predictor: int, rare: Sequence[int]) -> None:
        """Count rare categories with the unlisted ones, or these with the first category that is not rare."""
        cause = f"{self._few} have one of its values ({self._rule})"
        unlisted = len(self._scope.schema.predictors[predictor].categories)
        listed = [level for level in rare if level != unlisted]
        others = [level for level in self.recoding.list_kept(predictor) if level not in rare]
        if not unlisted or not others:
            self._drop(predictor, cause)
        elif len(listed) > 1 and not self.recoding.is_merged(predictor, unlisted):
            self._note(predictor, cause)
            for level in listed:
                self.recoding = self.recoding.merge(predictor, level, unlisted)
        elif unlisted in rare:
            self.recoding = self.recoding.merge(predictor, unlisted, others[0])
            if self.recoding.is_dropped(predictor) or not self.recoding.has_rules:
                self._note(predictor, cause)
        else:
            self._merge(predictor, listed, cause)

    def _merge(self, predictor: int, levels: Sequence[int], cause: str) -> None:
        """Count each level with its neighbour, as suits ordered categories; one that has just grown is tested again."""
        unlisted = len(self._scope.schema.predictors[predictor].categories)
        grown = set[int]()
        for level in sorted(levels, reverse=True):
            if level in grown:
                continue
            others = [each for each in self.recoding.list_kept(predictor) if each != level]
            if len(others) < 2:
                self._drop(predictor, cause)
                return
            before = [each for each in others if each < level]
            into = before[-1] if before and level != unlisted else others[0]
            grown.add(into)
            self.recoding = self.recoding.merge(predictor, level, into)
            self._note(predictor, cause)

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
