"""The models that are fitted together: one to all rows, one without each fold, and one without each site."""

from __future__ import annotations

import zlib
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from quorate.statistics import Site
from quorate.statistics.folds import assign_folds
from quorate.statistics.inputs.recoding import RecodedSite
from quorate.tasks.records import Integers, Records, Schema


@dataclass(frozen=True)
class Models:
    """The models of a regression, in the order: all rows, folds, sites.

    Args:
        folds: The number of folds; 0 without a cross-validation.
        left_out_sites: The number of sites; 0 without leave-one-site-out validation.
    """

    folds: int = 0
    left_out_sites: int = 0

    def __len__(self) -> int:
        return 1 + self.folds + self.left_out_sites

    @property
    def of_folds(self) -> slice:
        """The indices of the models that lack a fold."""
        return slice(1, 1 + self.folds)

    @property
    def of_sites(self) -> slice:
        """The indices of the models that lack a site."""
        return slice(1 + self.folds, len(self))

    def assign_folds(self, site: Site, records: Records, schema: Schema) -> Integers:
        """Return the fold (n,) of each row of a site.

        The difference of two models' sums is a fold's. So a small site has rows in only as many folds as can have
        `min_people` people each. If the screening has ruled out the folds, all rows have -1, and all models all rows.
        """
        if isinstance(site, RecodedSite) and not site.recoding.has_folds:
            return np.full(len(records), -1)
        if not self.folds or not len(records):
            return np.zeros(len(records), dtype=np.int64)
        used = min(self.folds, max(1, records.count_people() // max(1, site.disclosure.min_people)))
        own = assign_folds(records, schema, used, site.rand.fold("folds"))
        # Small sites begin with different folds, whichever numbers they have in a federation.
        return (own + zlib.crc32(records.target.astype("<f8").tobytes())) % self.folds

    def select_rows(self, site: int, fold: Integers) -> list[NDArray[np.bool_]]:
        """Return for each model which rows (n,) of a site it is fitted to."""
        every = np.ones(len(fold), dtype=np.bool_)
        without_fold = [fold != each for each in range(self.folds)]
        return [every, *without_fold, *(every & (each != site) for each in range(self.left_out_sites))]
