"""The quality of a model's predictions, pooled over all sites and by site, with 95 % confidence intervals.

Server and sites call `build_statistics` with the same arguments, and the server runs `evaluate`. Where predictions come
from is up to a `Predictor`. `describe` in `quorate.statistics.evaluation.text` returns the lines for a console.

An interval is about the performance of the fitted model on new people of these sites. It does not cover other sites,
or the model that another training would give. All rows of a person count as one cluster.
"""

from __future__ import annotations

import numpy as np

from quorate.statistics import Answers, Arrays, Procedure, Statistic
from quorate.statistics.disclosure.answers.metric_reports import find_strictest_limits, lacks_approval, read_group_size
from quorate.statistics.evaluation.binary import BinaryMeasures, Ranks, evaluate_binary
from quorate.statistics.evaluation.classes import ClassMeasures, evaluate_classes
from quorate.statistics.evaluation.concordance import Concordance, evaluate_concordance
from quorate.statistics.evaluation.findings import _NEEDS_APPROVAL, Findings
from quorate.statistics.evaluation.gain import PairedDifference, evaluate_gains
from quorate.statistics.evaluation.grouped_rows import label_grouped_rows
from quorate.statistics.evaluation.methods import Design, summarize
from quorate.statistics.evaluation.numbers import NumberMeasures, Spread, evaluate_numbers
from quorate.statistics.evaluation.statistic import Screening, _decline_sums
from quorate.statistics.inputs.predictions import Outcome, Predictor, Source, infer_outcome
from quorate.statistics.results import Performance, Validation
from quorate.tasks.records import Schema

__all__ = ["Design", "Outcome", "Predictor", "build_statistics", "evaluate", "evaluate_gains", "infer_outcome"]


def build_statistics(
    name: str,
    schema: Schema,
    predictor: Predictor,
    *,
    outcome: Outcome | None = None,
    baseline: Predictor | None = None,
) -> list[Statistic]:
    """Return the statistics that `evaluate` and `evaluate_gains` ask for.

    Args:
        name: The prefix of the statistics' names; each evaluation of a run has its own.
        outcome: The kind of the target; None: see `infer_outcome`. Counts must be named.
        baseline: The predictions of a site's own model for the same rows, if `evaluate_gains` is used.
    """
    source = Source(name, schema, outcome or infer_outcome(schema), predictor)
    by_outcome: dict[Outcome, list[Statistic]] = {
        "binary": [Ranks(source), BinaryMeasures(source)],
        "classes": [Screening(source), ClassMeasures(source)],
        "number": [Spread(source), NumberMeasures(source)],
        "count": [Spread(source), NumberMeasures(source)],
        "survival": [Screening(source), Concordance(source)],
    }
    return by_outcome[source.outcome] + ([] if baseline is None else [PairedDifference(source, baseline)])


def evaluate(
    name: str,
    arguments: Arrays,
    design: Design,
    *,
    schema: Schema,
    outcome: Outcome | None = None,
    threshold: float = 0.5,
    folds: int | None = None,
) -> Procedure[Validation]:
    """Evaluate the predictions at all sites. Two classes usually take three or four queries, other outcomes two.

    Args:
        name: The name that `build_statistics` was given, as were `schema` and `outcome`.
        arguments: The predictor's arguments. Their names must not begin with `evaluation_`.
        design: How the evaluated rows relate to those from which the model was fitted.
        threshold: The probability at or above which the event is predicted.
        folds: The number of folds of a cross-validation.
    """
    outcome = outcome or infer_outcome(schema)
    if outcome == "binary":
        procedure = evaluate_binary(name, arguments, threshold)
    elif outcome == "classes":
        procedure = evaluate_classes(name, arguments)
    elif outcome == "survival":
        procedure = evaluate_concordance(name, arguments)
    else:
        procedure = evaluate_numbers(name, arguments, schema.target, outcome)
    found, group_sizes = yield from _allow_missing_sums(procedure)
    validation = summarize(found, outcome, design, schema.has_groups, threshold, folds)
    return label_grouped_rows(validation, group_sizes, outcome, schema.has_groups)


def _allow_missing_sums(procedure: Procedure[Findings]) -> Procedure[tuple[Findings, dict[int, int]]]:
    """Run a procedure even if its totals are NaN, keeping only the per-site metrics.

    The totals are NaN if there are too few sites for a secure sum. If fewer sites have rows than their rules require,
    or a site lacks an approval, the first totals are discarded, and no further ones are asked for.

    Returns:
        The findings, and the size of the groups at each site that has grouped its rows. Only the stored answers of a
        resumed study can be of this kind, and one of them is enough.
    """
    note = ""
    group_sizes = dict[int, int]()
    lacks_sites = False
    query = next(procedure)
    try:
        while True:
            total, by_site = yield query
            group_sizes |= {site: size for site, own in by_site.items() if (size := read_group_size(own)) > 1}
            min_sites = find_strictest_limits(*by_site.values()).min_sites
            with_rows = sum(bool(own.get("people") != 0) for own in by_site.values())
            if any(map(lacks_approval, by_site.values())):
                note = _NEEDS_APPROVAL
                lacks_sites = True
            elif any(np.isnan(each).any() for each in total.values()):
                note = "too few sites for a secure sum"
            elif 0 < with_rows < min_sites:
                note = f"fewer sites have rows to evaluate than the rule `min_sites = {min_sites}` requires"
                lacks_sites = True
            if note:
                total = {name: np.zeros_like(each) for name, each in total.items()}
            query = procedure.send(Answers(total, by_site))
            if lacks_sites:
                query = _decline_sums(query)
    except StopIteration as end:
        found: Findings = end.value
    if note:
        found = found._replace(pooled=Performance(note=note))
    return found, group_sizes
