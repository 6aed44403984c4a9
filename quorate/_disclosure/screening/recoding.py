"""The result of a screening: the categories that are merged, and the predictors and results that are left out."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import astuple, dataclass, field, fields, replace

import numpy as np

from quorate._disclosure.screening.decimals import EXACT, round_records
from quorate._disclosure.screening.top_coding import Bounds, find_bounds
from quorate.statistics import Disclosure, Site
from quorate.tasks.records import Floats, Records, Schema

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
        decimals: The decimals to which the predictors, the target and the time are rounded, or `EXACT`.
        is_limited: Whether sites limit the lowest and the highest values of each predictor, and last, the rows of a
            person in one cluster; see `top_coding`.
    """

    levels: tuple[tuple[int, ...], ...]
    has_rules: bool
    min_cell: int
    min_sites: int
    min_pair: int
    has_folds: bool = True
    has_outcome_columns: bool = True
    describes_all_rows: bool = True
    decimals: tuple[int, ...] = field(default=(), kw_only=True)
    is_limited: tuple[bool, ...] = field(default=(), kw_only=True)

    @staticmethod
    def begin(schema: Schema, limits: Disclosure) -> Recoding:
        """Return the recoding that merges nothing."""
        levels = tuple(tuple(range(count)) for count in count_levels(schema))
        recoding = Recoding(levels, limits.has_rules, limits.min_cell, limits.min_sites, limits.min_pair)
        recoding = replace(recoding, is_limited=(False,) * count_ends(schema))
        # Sums over all rows, minus those over the complete ones, would be the sums of the incomplete ones.
        return replace(recoding, describes_all_rows=not limits.has_rules, decimals=(EXACT,) * (len(levels) + 2))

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
        return hashlib.sha256(repr(astuple(self)).encode()).digest()

    def encode(self) -> Floats:
        """Return the recoding as the argument of a query."""
        settings = [getattr(self, name) for name in (*_FLAGS, *_LIMITS)]
        levels = [level for each in self.levels for level in each]
        return np.array([*settings, *levels, *self.is_limited, *self.decimals], dtype=np.float64)

    @staticmethod
    def decode(schema: Schema, numbers: Floats) -> Recoding:
        """Return the recoding of a query, whichever finite numbers it has."""
        remaining = iter(numbers.clip(0, _LARGEST).astype(np.int64).tolist())
        has_rules, *flags = (bool(next(remaining)) for _ in _FLAGS)
        min_cell, min_sites, min_pair = (max(1, next(remaining)) for _ in _LIMITS)
        levels = [tuple(min(next(remaining), count - 1) for _ in range(count)) for count in count_levels(schema)]
        is_limited = tuple(bool(next(remaining)) for _ in range(count_ends(schema)))
        decimals = tuple(min(each, EXACT) for each in remaining)
        return Recoding(
            tuple(levels), has_rules, min_cell, min_sites, min_pair, *flags, decimals=decimals, is_limited=is_limited
        )

    def recode(self, schema: Schema, records: Records) -> Records:
        """Return the recoded records. Missing values stay, so that the complete rows don't depend on the recoding."""
        records = round_records(records, self.decimals)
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

    def apply(self, schema: Schema, site: Site, bounds: Bounds | None = None) -> RecodedSite:
        """Return a site with recoded rows, and with the strictest `min_cell` of the study.

        Args:
            bounds: The limits of the study's rows, if the site has only a part of these.
        """
        train = self.recode(schema, site.train)
        if bounds is None:
            bounds = find_bounds(train, self.is_limited, self.min_pair)
        parts = {each.name: getattr(site, each.name) for each in fields(Site)}
        parts["train"] = bounds.clip(train)
        parts["test"] = bounds.clip(self.recode(schema, site.test))
        parts["disclosure"] = replace(site.disclosure, min_cell=max(self.min_cell, site.disclosure.min_cell))
        read_unfiltered = site.read_unfiltered
        if read_unfiltered is not None:
            parts["read_unfiltered"] = lambda: self.recode(schema, read_unfiltered())
        original = site.original if isinstance(site, RecodedSite) else site
        return RecodedSite(**parts, recoding=self, original=original, bounds=bounds)


@dataclass(frozen=True, kw_only=True)
class RecodedSite(Site):
    """A site whose rows are recoded, and the `original` site."""

    recoding: Recoding
    original: Site
    bounds: Bounds


def count_levels(schema: Schema) -> list[int]:
    """Return the number of levels of each predictor; see `Recoding.levels`."""
    return [len(each.categories) + 1 if each.categories else 2 for each in schema.predictors]


def count_ends(schema: Schema) -> int:
    """Return the length of `Recoding.is_limited`."""
    return 2 * len(schema.predictors) + 1


def count_numbers(schema: Schema) -> int:
    """Return the length of an encoded recoding."""
    return len(_FLAGS) + len(_LIMITS) + sum(count_levels(schema)) + count_ends(schema) + len(schema.predictors) + 2
