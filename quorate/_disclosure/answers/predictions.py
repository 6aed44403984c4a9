"""The views of an evaluation: outcomes and predictions, which a site with rules replaces by those of groups."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from scipy import special

from quorate._disclosure.answers import metric_reports
from quorate._disclosure.answers.support import Support, find_group_size, find_least_rows, list_group_sizes
from quorate._disclosure.people.counting import count_people, count_sharing, number_cells
from quorate._disclosure.people.grouping import coarsen_by_class, coarsen_values
from quorate.statistics import Arrays, Disclosure, Site
from quorate.statistics._logits import compute_logits
from quorate.statistics.results import Estimate
from quorate.tasks.records import Floats, Integers

if TYPE_CHECKING:
    from quorate.statistics.evaluation.predictions import Outcome, Predictor, Rows, Source

_FREQUENT = 0.3  # the share of one value from which a numeric target is protected like classes


class Evaluated(NamedTuple):
    """The evaluated rows of a site, with its number and its limits.

    Args:
        difference: In a comparison of two models, the difference of their metric, and its bounds (3,).
    """

    rows: Rows
    number: int
    disclosure: Disclosure
    difference: Floats | None = None


@dataclass(frozen=True)
class PredictionsView:
    """Hands out the evaluated rows."""

    source: Source

    def read(self, site: Site, arguments: Arrays) -> Evaluated:
        rows = coarsen_rows(self.source.read(site, arguments), self.source.outcome, site)
        return Evaluated(rows, site.number, site.disclosure)

    def count_support(self, site: Site, data: Evaluated) -> Support:
        """Count the people in each set of rows that no bin or threshold can divide."""
        return Support(count_sharing(data.rows._people, *_list_binned_columns(data.rows, self.source.outcome)))


@dataclass(frozen=True)
class ComparisonView(PredictionsView):
    """Also hands out the difference to a site's own model. A paired comparison needs true outcomes, so it is rounded.

    Args:
        compare: Computes the difference from the rows of both models.
    """

    baseline: Predictor
    compare: Callable[[Rows, Rows, Outcome], Estimate | None]

    def read(self, site: Site, arguments: Arrays) -> Evaluated:
        outcome = self.source.outcome
        limits = site.disclosure
        size = find_group_size(limits)
        records, predicted = self.source.predictor.predict(site, arguments)
        exact = self.source.align(records, predicted, self.baseline.predict(site, arguments)[1])
        grouped = [coarsen_rows(each, outcome, site) for each in exact]
        counts = metric_reports.count_people(grouped[1], outcome)
        difference = None
        if metric_reports.allows_measures(counts, limits) and not metric_reports._has_few_groups(counts, size):
            federated, own = grouped
            if outcome in ("binary", "survival"):
                federated, own = (_group_predictions(each, limits) for each in exact)
            difference = self.compare(federated, own, outcome)
        rounded = _round_difference(metric_reports.encode_estimate(difference), outcome, size)
        return Evaluated(grouped[0], site.number, limits, rounded)


def _group_predictions(rows: Rows, limits: Disclosure) -> Rows:
    for size in list_group_sizes(limits):
        rows = rows._replace(predicted=coarsen_values(rows.predicted, rows._people, size))
    return rows


def _round_difference(numbers: Floats, outcome: Outcome, size: int) -> Floats:
    if size == 1:
        # The exact fraction of a difference of AUCs would reveal the number of events, which the site may withhold.
        return numbers.round(3) if outcome == "binary" else numbers
    if outcome in ("number", "count"):
        return np.array([float(f"{each:.2g}") for each in numbers])
    return numbers.round(2)


def coarsen_rows(rows: Rows, outcome: Outcome, site: Site) -> Rows:
    """Return the rows from which a site answers; the exact ones unless it has rules."""
    for size in list_group_sizes(site.disclosure):
        rows = _group_rows(rows, outcome, size, find_least_rows(site, rows._people, size))
    return rows


def _group_rows(rows: Rows, outcome: Outcome, size: int, least_rows: int) -> Rows:
    """Return rows whose values are those of groups of at least `size` people; no rows if there are fewer people."""
    people = rows._people
    if count_people(people) < size:
        return type(rows)(rows.target[:0], rows.predicted[:0], rows.person[:0], rows.time[:0])
    if outcome != "survival":  # what is not grouped is not handed out
        rows = rows._replace(time=np.full(len(people), np.nan), entry=None)
    if outcome == "binary":
        target, logits = coarsen_by_class(
            rows.target, compute_logits(rows.predicted), people, size, least_rows=least_rows
        )
        rows = rows._replace(target=target, predicted=special.expit(logits))
    elif outcome == "classes":
        is_correct, errors = coarsen_by_class(*rows._score_classes(), people, size, least_rows=least_rows)
        rows = rows._replace(target=np.zeros_like(rows.target), predicted=np.zeros_like(rows.predicted))
        rows = rows._replace(scores=(is_correct, errors.clip(0, 2)))
    elif outcome == "survival":
        target, predicted = coarsen_by_class(rows.target, rows.predicted, people, size, least_rows=least_rows)
        rows = rows._replace(
            target=target, predicted=predicted, time=coarsen_values(rows.time, people, size, least_rows=least_rows)
        )
        if rows.entry is not None:
            rows = rows._replace(entry=coarsen_values(rows.entry, people, size, least_rows=least_rows))
    else:
        rows = _coarsen_numbers(rows, size, least_rows)
    if outcome == "survival" or rows.people == len(rows.person):
        return rows
    return rows._replace(cluster=_deal_clusters(rows, outcome))


def _list_binned_columns(rows: Rows, outcome: Outcome) -> tuple[Floats, ...]:
    """Return the columns (n,) by which an evaluation divides rows."""
    if outcome == "classes":
        return rows._score_classes()
    if outcome in ("binary", "survival"):
        return rows.target, rows.predicted
    return (rows.predicted,)


def _coarsen_numbers(rows: Rows, size: int, least_rows: int) -> Rows:
    """Coarsen predictions and errors separately, which keeps the spread of the errors."""
    people = rows._people
    levels = coarsen_values(rows.target, people, size, least_rows=least_rows)
    if max(count_sharing(people, levels)) >= max(_FREQUENT * count_people(people), 2 * size):
        # The sum of a bin would tell whether nobody or one person in it differs from the frequent value.
        target, predicted = coarsen_by_class(levels, rows.predicted, people, size, least_rows=least_rows)
        return rows._replace(target=target, predicted=predicted)
    predicted = coarsen_values(rows.predicted, people, size, least_rows=least_rows)
    errors = coarsen_values(rows.target - rows.predicted, people, size, least_rows=least_rows)
    return rows._replace(target=predicted + errors, predicted=predicted)


def _deal_clusters(rows: Rows, outcome: Outcome) -> Integers:
    """Return clusters (n,) of similar rows that are as large as people's, which gives cautious intervals.

    With the true clusters, the product of two bins could rest on the one person who has rows in both.
    """
    sizes = np.sort(np.bincount(rows.person))
    sizes[-1] = max(sizes[-2:][0], 1)  # one person's many rows must not show in the length
    length = round(float(np.square(sizes).sum() / sizes.sum()), 1)
    cells = number_cells(*_list_binned_columns(rows, outcome))
    if outcome in ("number", "count"):
        order = np.lexsort((cells, rows.target > rows.predicted))
    else:
        order = np.argsort(cells, kind="stable")
    return np.asarray(np.argsort(order) // length, dtype=np.int64)
