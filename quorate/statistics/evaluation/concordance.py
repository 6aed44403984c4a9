"""Harrell's concordance of risk scores, on pairs of rows within a site.

A pair is comparable if one row has its event before the other one's time, or at the time at which the other one is
censored, and after the other one's entry. Equal scores count one half. The variance is that of a ratio of U-statistics.

Sources: Harrell, Califf, Pryor, Lee and Rosati, "Evaluating the yield of medical tests", JAMA 1982; Newson, "Confidence
intervals for rank statistics: Somers' D and extensions", Stata Journal 2006.
"""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from quorate.statistics import Arrays, Contribution, Procedure, Shapes
from quorate.statistics.disclosure.answers import metric_reports
from quorate.statistics.disclosure.answers.predictions import Evaluated
from quorate.statistics.evaluation.findings import Findings, publish
from quorate.statistics.evaluation.histogram import make_auc_interval
from quorate.statistics.evaluation.intervals import Moments
from quorate.statistics.evaluation.statistic import EvaluationStatistic, Screening
from quorate.statistics.inputs.predictions import Rows
from quorate.statistics.results import Estimate
from quorate.statistics.suppression import Mask
from quorate.tasks.records import Floats, Integers


def _count_lower(keys: Integers, ranks: Integers, query_keys: Integers, query_ranks: Integers) -> tuple[Floats, Floats]:
    """For each query, count the points with a lower key: those with a lower rank (equal ones half), and all of them.

    The points below a key are a prefix of the sorted points, which consists of at most one block of each power of two.
    """
    order = np.argsort(keys)
    lengths = np.searchsorted(keys[order], query_keys)
    width = int(max(ranks.max(initial=0), query_ranks.max(initial=0))) + 1
    lower = np.zeros(len(query_keys))
    for level in range(len(keys).bit_length()):
        blocks = np.sort((np.arange(len(keys)) >> level) * width + ranks[order])
        has_block = (lengths >> level) % 2 == 1
        block = (lengths[has_block] >> level) - 1
        wanted = block * width + query_ranks[has_block]
        ends = np.searchsorted(blocks, wanted, side="left") + np.searchsorted(blocks, wanted, side="right")
        lower[has_block] += ends / 2 - (block << level)
    return lower, lengths.astype(np.float64)


def count_pairs(rows: Rows) -> tuple[Floats, Floats]:
    """Return the numbers (n,) of concordant pairs and of comparable pairs that each row belongs to."""
    is_event = rows.target == 1
    times, slots = np.unique(rows.time, return_inverse=True)
    keys = 2 * slots + ~is_event
    ranks = np.unique(rows.predicted, return_inverse=True)[1]
    concordant, comparable = _count_after_events(is_event, keys, keys, ranks)
    if rows.entry is not None:
        entries = np.minimum(2 * np.searchsorted(times, rows.entry, side="right") - 1, keys)
        before_entry = _count_after_events(is_event, keys, entries, ranks)
        concordant -= before_entry[0]
        comparable -= before_entry[1]
    return concordant, comparable


def _count_after_events(is_event: Mask, keys: Integers, ends: Integers, ranks: Integers) -> tuple[Floats, Floats]:
    """Count the concordant pairs and all pairs (n,) in which one row's event has a key below the other one's end."""
    lower, comparable = _count_lower(keys[is_event], ranks[is_event], ends, ranks)
    concordant = comparable - lower  # earlier events with a higher score
    lower, later = _count_lower(-ends, ranks, -keys[is_event], ranks[is_event])
    concordant[is_event] += lower
    comparable[is_event] += later
    return concordant, comparable


class Concordance(EvaluationStatistic):
    """The sums for the pooled concordance, and a site's own concordance."""

    subject = (
        "sums of concordant and comparable pairs over the sites, and this site's concordance with its numbers of rows"
        " and events, unless they are small"
    )
    settings: ClassVar[Shapes] = {"covers": metric_reports.COVERS_SHAPE}
    summed: ClassVar[Shapes] = {**metric_reports.REPORT_SUMMED, "moments": (4, 4)}

    def _summarize(self, site: Evaluated, arguments: Arrays) -> Contribution:
        """Return a site's sums of concordant and comparable pairs, and its own report."""
        rows = site.rows
        settings = self.read_settings(arguments)
        moments = Moments.from_rows([rows.target, *count_pairs(rows)], rows.person)
        counts = metric_reports.count_people(rows, self.source.outcome)
        summed, own = metric_reports.encode_report(
            site, rows, counts, _estimate_concordance(moments), settings["covers"]
        )
        return self._contribute(summed | {"moments": moments.gram}, own, rows, settings["covers"])


def _estimate_concordance(moments: Moments) -> dict[str, Estimate | None]:
    """Return Harrell's concordance index with its confidence interval, from summed counts of pairs."""
    value, std_error = moments.linearize(lambda _, concordant, comparable: concordant / comparable)
    # Each pair is in the totals twice, so a person's influence is twice that on a ratio of plain sums.
    return {"concordance": make_auc_interval(value, 2 * std_error, moments.effective_people)}


def evaluate_concordance(name: str, arguments: Arrays) -> Procedure[Findings]:
    """Evaluate predicted risk scores by their concordance; see `quorate.statistics.evaluation.evaluate`."""
    covers = metric_reports.choose_covers((yield Screening.make_query(name, arguments)))
    answers = yield Concordance.make_query(name, arguments, covers=covers)
    return publish(answers, covers, _estimate_concordance(Moments(answers.total["moments"])), has_events=True)
