"""The view of a regression's first round.

No screening covers its counts of left-out rows, or the sums for the first coefficients. The estimates don't depend on
them, so a site with rules makes them inexact.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from quorate.statistics import Arrays, Site
from quorate.statistics.disclosure.answers.model_rows import ModelRows, ModelView
from quorate.statistics.disclosure.answers.support import Support, count_left_out, find_group_size
from quorate.statistics.inputs.design import Design
from quorate.statistics.inputs.models import Models
from quorate.tasks.people.counting import find_range
from quorate.tasks.people.identities import get_people
from quorate.tasks.records import Floats


class FirstRound(NamedTuple):
    """What the first round may know.

    Args:
        counts: Numbers of rows and people by name.
        missing: The numbers (p + 1,) of rows that lack each predictor, and the time.
        offset: The offset (n,) for the first step of Poisson regression.
        first_rows: For each model, the model whose rows its first step in Poisson regression uses.
        blur: Secret weights (n,) for the sums of Cox regression; None if these may be exact.
    """

    rows: ModelRows
    counts: dict[str, int]
    missing: Floats
    offset: Floats
    first_rows: list[int]
    blur: Floats | None
    people: int

    def select_columns(self, model: int) -> Floats:
        """Return the design matrix of a model's rows, with the outcome as the last column."""
        selected = self.rows.selections[model]
        y = self.rows.y[selected]
        if self.blur is not None and len(y):  # exact sums would give those of the censored rows
            y = self.blur[selected] * y.sum() / self.blur[selected].sum()
        return np.ascontiguousarray(np.column_stack([self.rows.x[selected], y]))

    def center_columns(self, model: int) -> Floats:
        """Return `select_columns` without the site's means."""
        columns = self.select_columns(model)
        if len(columns):
            columns = columns - columns.mean(axis=0)
        if self.blur is not None:  # exact sums, with the uncentered ones, would give these means
            columns = columns * self.blur[self.rows.selections[model], None]
        return columns


@dataclass(frozen=True)
class FirstRoundView:
    """Hands out a `FirstRound`."""

    design: Design
    models: Models

    def read(self, site: Site, arguments: Arrays) -> FirstRound:
        design = self.design
        limits = site.disclosure
        rows = ModelView(design, self.models).read(site, {})
        everybody = get_people(site.train)
        missing = [count_left_out(everybody[lacks], limits) for lacks in design.find_missing(site.train).T]
        offset = design.read_offset(rows.records)
        first_rows = list(range(len(self.models)))
        blur = None
        if limits.has_rules and len(rows.records):
            # The first step weights each row by its count. An extreme offset would show its person's count, and a
            # fold that of its one person with a pair of categories.
            low, high = find_range(offset, get_people(rows.records), find_group_size(limits))
            if low <= high:
                offset = offset.clip(low, high)
            first_rows[self.models.of_folds] = [0] * self.models.folds
            if design.family == "cox":
                blur = _draw_weights(rows)
        people = rows.people or site.train.count_people()
        counts = self._count_rows(site, rows)
        return FirstRound(rows, counts, np.array(missing, dtype=np.float64), offset, first_rows, blur, people)

    def count_support(self, site: Site, data: FirstRound) -> Support:
        return ModelView(self.design, self.models).count_support(site, data.rows)

    def _count_rows(self, site: Site, rows: ModelRows) -> dict[str, int]:
        limits = site.disclosure
        everybody = get_people(site.train)
        is_incomplete = ~np.isin(site.train.position, rows.records.position)
        counts = {
            "rows": len(rows.records) + count_left_out(everybody[is_incomplete], limits),
            "test_rows": len(site.test),
            "people": rows.records.count_people(),
            "negative_times": int((site.train.time < 0).sum()),  # a site with rules has refused such a table
            "zero_times": count_left_out(everybody[site.train.time == 0], limits),
            "negative_counts": 0,
            "fractions": 0,
        }
        if self.design.family == "poisson":
            counts["negative_counts"] = int((rows.y < 0).sum())  # a site with rules then withholds the answer
            counts["fractions"] = count_left_out(get_people(rows.records)[rows.y != np.round(rows.y)], limits)
        if limits.has_rules:
            for name in ("test_rows", "negative_times"):
                counts[name] = min(counts[name], 1)
        return counts


def _draw_weights(rows: ModelRows) -> Floats:
    """Return weights (n,) that the server can't guess, and that are the same when a study is repeated."""
    content = np.column_stack([rows.x, rows.y]).tobytes() + rows.records.time.tobytes()
    seed = hashlib.sha256(content).digest()
    return np.random.default_rng(list(seed)).uniform(0.5, 1.5, len(rows.y))
