"""The result of a screening: the categories that are merged, and the predictors and results that are left out."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import astuple, dataclass, fields, replace

import numpy as np

from quorate.statistics import Arrays, Disclosure, Site
from quorate.tasks.people.leverage import WHOLE
from quorate.tasks.records import Floats, Records, Schema

DECIMALS = 6
"""The number of tests of a column's decimals: whether a few people need more than 0, 1, ... of them."""

_LARGEST = 1_000_000  # of a number in a query
_FLAGS = ("has_rules", "has_folds", "has_outcome_columns", "describes_all_rows")
_LIMITS = ("min_cell", "min_sites", "min_pair")


@dataclass(frozen=True)
class Recoding:
    """How all sites recode their rows for a study.

    Args:
        levels: For each predictor, the level with which each of its levels is counted. The last level is that of
            unlisted categories. A numeric predictor has the levels (0, 1), or (0, 0) if it is dropped.
        has_rules: Whether a site has rules.
        min_cell: The strictest `Disclosure.min_cell` of the recipe and the sites.
        min_sites: The strictest `Disclosure.min_sites`.
        min_pair: The strictest `Disclosure.min_pair`.
        has_folds: Whether the folds of a cross-validation are used.
        has_outcome_columns: Whether the cohort is described by outcome.
        describes_all_rows: Whether the cohort includes incomplete and held-out rows.
        has_true_values: Whether extreme values pass the tests. A site then answers only with its operator's approval.
    """

    levels: tuple[tuple[int, ...], ...]
    has_rules: bool
    min_cell: int
    min_sites: int
    min_pair: int
    has_folds: bool = True
    has_outcome_columns: bool = True
    describes_all_rows: bool = True
    has_true_values: bool = False

    @staticmethod
    def begin(schema: Schema, limits: Disclosure) -> Recoding:
        """Return the recoding that merges nothing."""
        levels = tuple(tuple(range(count)) for count in count_levels(schema))
        recoding = Recoding(levels, limits.has_rules, limits.min_cell, limits.min_sites, limits.min_pair)
        # Sums over all rows, minus those over the complete ones, would be the sums of the incomplete ones.
        return replace(recoding, describes_all_rows=not limits.has_rules)

    def list_kept(self, predictor: int) -> list[int]:
        """Return the levels of a predictor that remain."""
        return sorted(set(self.levels[predictor]))

    def is_dropped(self, predictor: int) -> bool:
        """Return whether a predictor has one value after the recoding."""
        return len(self.list_kept(predictor)) < 2

    def is_merged(self, predictor: int, level: int) -> bool:
        """Return whether a level is counted with another one."""
        return self.levels[predictor][level] != level

    def list_members(self, schema: Schema, predictor: int, level: int) -> list[str]:
        """Return the listed categories that are counted with a level, in their order."""
        variable = schema.predictors[predictor]
        hosts = dict(zip(variable.categories, self.levels[predictor], strict=False))
        return [name for name in variable._order or variable.categories if hosts.get(name) == level]

    def count_terms(self) -> int:
        """Return the number of a regression's terms, with the intercept."""
        return 1 + sum(len(set(each)) - 1 for each in self.levels)

    def merge(self, predictor: int, level: int, into: int) -> Recoding:
        """Return the recoding that counts a level, and those merged with it, with another one."""
        before = self.levels[predictor]
        return self.with_levels(predictor, [before[into] if each == before[level] else each for each in before])

    def drop(self, predictor: int) -> Recoding:
        """Return the recoding without a predictor."""
        return self.with_levels(predictor, [0] * len(self.levels[predictor]))

    def with_levels(self, predictor: int, levels: Sequence[int]) -> Recoding:
        """Return the recoding with other `levels` for one predictor."""
        return replace(self, levels=(*self.levels[:predictor], tuple(levels), *self.levels[predictor + 1 :]))

    def respects(self, limits: Disclosure) -> bool:
        """Return whether the recoding is tested at least as strictly as a site with rules requires."""
        is_strict = all(getattr(self, name) >= getattr(limits, name) for name in _LIMITS)
        return is_strict and self.has_rules and not self.describes_all_rows

    def compute_digest(self) -> bytes:
        """Return a hash of the recoding."""
        ends, decimals = _list_padding(len(self.levels))
        content = astuple(self) if self.has_true_values else (*astuple(self)[:-1], decimals, ends)
        return hashlib.sha256(repr(content).encode()).digest()

    def encode(self) -> Floats:
        """Return the recoding as the argument of a query."""
        settings = [getattr(self, name) for name in (*_FLAGS, *_LIMITS)]
        levels = [level for each in self.levels for level in each]
        settings[0] += self.has_true_values
        ends, decimals = _list_padding(len(self.levels))
        return np.array([*settings, *levels, *ends, *decimals], dtype=np.float64)

    @staticmethod
    def decode(schema: Schema, numbers: Floats) -> Recoding:
        """Return the recoding of a query."""
        remaining = iter(numbers.clip(0, _LARGEST).astype(np.int64).tolist())
        has_rules, *flags = (bool(next(remaining)) for _ in _FLAGS)
        min_cell, min_sites, min_pair = (max(1, next(remaining)) for _ in _LIMITS)
        levels = [tuple(min(next(remaining), count - 1) for _ in range(count)) for count in count_levels(schema)]
        flags.append(asks_for_true_values({"recoding": numbers}))
        return Recoding(tuple(levels), has_rules, min_cell, min_sites, min_pair, *flags)

    def recode(self, schema: Schema, records: Records) -> Records:
        """Return the recoded records. Missing values stay, so that the complete rows don't depend on the recoding."""
        changed = [index for index, each in enumerate(self.levels) if each != tuple(range(len(each)))]
        if not changed:
            return records
        values = records.values.copy()
        for index in changed:
            variable = schema.predictors[index]
            present = np.isfinite(values[:, index])
            if variable.categories:
                values[present, index] = np.array(self.levels[index])[values[present, index].astype(np.int64)]
            elif self.is_dropped(index):
                values[present, index] = variable.center
        return replace(records, values=values)

    def apply(self, schema: Schema, site: Site) -> RecodedSite:
        """Return a site with recoded rows, and with the limits of the study."""
        limits = replace(site.disclosure, min_cell=max(self.min_cell, site.disclosure.min_cell))
        if self.has_true_values:
            limits = replace(limits, max_leverage=max(WHOLE, limits.max_leverage))
        parts = {each.name: getattr(site, each.name) for each in fields(Site)}
        parts["train"] = self.recode(schema, site.train)
        parts["test"] = self.recode(schema, site.test)
        parts["disclosure"] = limits
        read_unfiltered = site.read_unfiltered
        if read_unfiltered is not None:
            parts["read_unfiltered"] = lambda: self.recode(schema, read_unfiltered())
        original = site.original if isinstance(site, RecodedSite) else site
        return RecodedSite(**parts, recoding=self, original=original)


@dataclass(frozen=True, kw_only=True)
class RecodedSite(Site):
    """A site whose rows are recoded, and the `original` site."""

    recoding: Recoding
    original: Site


def asks_for_true_values(arguments: Arrays) -> bool:
    """Return whether a query has a recoding with `has_true_values`."""
    return any(numbers[0] >= 2 for name, numbers in arguments.items() if name.endswith("recoding"))


def _list_padding(predictors: int) -> tuple[tuple[bool, ...], tuple[int, ...]]:
    """Return constants that no site reads. Stored answers and recodings are found by digests that include them."""
    return (False,) * (2 * predictors + 1), (DECIMALS,) * (predictors + 2)


def count_levels(schema: Schema) -> list[int]:
    """Return the number of levels of each predictor; see `Recoding.levels`."""
    return [len(each.categories) + 1 if each.categories else 2 for each in schema.predictors]


def count_ends(schema: Schema) -> int:
    """Return the number of tails: the lower and the upper one of each predictor, and that of the rows per person."""
    return 2 * len(schema.predictors) + 1


def count_numbers(schema: Schema) -> int:
    """Return the length of an encoded recoding."""
    return len(_FLAGS) + len(_LIMITS) + sum(count_levels(schema)) + count_ends(schema) + len(schema.predictors) + 2
