"""The rows from which a site with rules computes an evaluation; see `quorate._disclosure.people.grouping`."""

from __future__ import annotations

import numpy as np
from scipy import special

from quorate._disclosure.answers.support import list_group_sizes
from quorate._disclosure.people.counting import count_people, count_sharing, number_cells
from quorate._disclosure.people.grouping import coarsen_by_class, coarsen_values
from quorate.statistics import Disclosure
from quorate.statistics.evaluation.predictions import Outcome, Rows
from quorate.statistics.evaluation.slope import compute_logits
from quorate.tasks.records import Floats, Integers

_FREQUENT = 0.3  # the share of one value from which a numeric target is protected like classes


def coarsen_rows(rows: Rows, outcome: Outcome, limits: Disclosure) -> Rows:
    """Return the rows from which a site with these limits answers; the exact ones unless it has rules."""
    for size in list_group_sizes(limits):
        rows = _group_rows(rows, outcome, size)
    return rows


def _group_rows(rows: Rows, outcome: Outcome, size: int) -> Rows:
    """Return rows whose values are those of groups of at least `size` people; no rows if there are fewer people."""
    people = rows._people
    if count_people(people) < size:
        return Rows(rows.target[:0], rows.predicted[:0], rows.person[:0], rows.time[:0])
    if outcome == "binary":
        target, logits = coarsen_by_class(rows.target, compute_logits(rows.predicted), people, size)
        rows = rows._replace(target=target, predicted=special.expit(logits))
    elif outcome == "classes":
        is_correct, errors = coarsen_by_class(*rows._score_classes(), people, size)
        rows = rows._replace(scores=(is_correct, errors.clip(0, 2)))
    elif outcome == "survival":
        target, predicted = coarsen_by_class(rows.target, rows.predicted, people, size)
        rows = rows._replace(target=target, predicted=predicted, time=coarsen_values(rows.time, people, size))
        if rows.entry is not None:
            rows = rows._replace(entry=coarsen_values(rows.entry, people, size))
    else:
        rows = _coarsen_numbers(rows, size)
    if outcome == "survival" or rows.people == len(rows.person):
        return rows
    return rows._replace(cluster=_deal_clusters(rows, outcome))


def count_support(rows: Rows, outcome: Outcome) -> list[int]:
    """Return the number of people in each set of rows that no bin or threshold can divide."""
    return count_sharing(rows._people, *_list_binned_columns(rows, outcome))


def _list_binned_columns(rows: Rows, outcome: Outcome) -> tuple[Floats, ...]:
    """Return the columns (n,) by which an evaluation divides rows."""
    if outcome == "classes":
        return rows._score_classes()
    if outcome in ("binary", "survival"):
        return rows.target, rows.predicted
    return (rows.predicted,)


def _coarsen_numbers(rows: Rows, size: int) -> Rows:
    """Coarsen predictions and errors separately, which keeps the spread of the errors."""
    people = rows._people
    levels = coarsen_values(rows.target, people, size)
    if max(count_sharing(people, levels)) >= max(_FREQUENT * count_people(people), 2 * size):
        # The sum of a bin would tell whether nobody or one person in it differs from the frequent value.
        target, predicted = coarsen_by_class(levels, rows.predicted, people, size)
        return rows._replace(target=target, predicted=predicted)
    predicted = coarsen_values(rows.predicted, people, size)
    errors = coarsen_values(rows.target - rows.predicted, people, size)
    return rows._replace(target=predicted + errors, predicted=predicted)


def _deal_clusters(rows: Rows, outcome: Outcome) -> Integers:
    """Return clusters (n,) of similar rows that are as large as people's, which gives cautious intervals.

    With the true clusters, the product of two bins could rest on the one person who has rows in both.
    """
    length = round(float(np.square(np.bincount(rows.person)).sum()) / len(rows.person), 1)
    cells = number_cells(*_list_binned_columns(rows, outcome))
    if outcome in ("number", "count"):
        order = np.lexsort((cells, rows.target > rows.predicted))
    else:
        order = np.argsort(cells, kind="stable")
    return np.asarray(np.argsort(order) // length, dtype=np.int64)
