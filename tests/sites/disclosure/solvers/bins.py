"""Solves for a secret from histograms: of predictions, of survival times, and of the agreement on columns."""

import itertools

import numpy as np
from scipy.special import expit

from quorate.statistics.disclosure.answers import time_grid, time_tree
from quorate.statistics.survival import _build_grid
from tests.sites.disclosure.population import EARLIER_DEATHS
from tests.sites.disclosure.solvers import follow_search, guess_near, weights
from tests.sites.disclosure.solvers.sums import build_row


def solve_prediction_bins(person, studies):
    """Find the person's own prediction alone between two edges or thresholds, of any queries and studies."""
    below = {}
    for seen in studies:
        if not seen.task["target"] == person.secret == "virus":
            continue
        for query in seen.find_queries((".ranks", ".measures")):
            if "evaluation_unit" in query.arguments:  # a linear model or a rate has no events by bin
                continue
            scheme = query.statistic.name.rpartition(".")[0]
            for model, risk in enumerate(predict(person, seen, query)):
                below.setdefault((scheme, model, round(risk, 10)), {}).update(_count_below_edges(query))
    for number, ((scheme, _, risk), counts) in enumerate(below.items()):
        lower = max((edge for edge in counts if edge <= risk), default=None)
        upper = min((edge for edge in counts if edge > risk), default=None)
        if lower is not None and upper is not None:
            inside = np.round(counts[upper] - counts[lower], 6)
            if sorted(inside) == [0, person.rows]:
                yield f"{scheme} {number}", guess_near(person, inside.argmax())


def _count_below_edges(query):
    """Return the numbers of non-events and events whose prediction is below each edge of a query."""
    if "bins" in query.total:
        return _accumulate(query.arguments["evaluation_edges"], query.total["bins"][:2].T)
    rows, events, _ = query.total["curve"][0, 1:].reshape(-1, 3).T
    counts = _accumulate(query.arguments["evaluation_calibration_edges"], np.column_stack([rows - events, events]))
    counts[float(query.arguments["evaluation_threshold"])] = query.total["moments"][0, [5, 3]]
    return counts


def _accumulate(edges, counts):
    return {-np.inf: np.zeros(2), **dict(zip([*np.sort(edges), np.inf], counts.cumsum(axis=0), strict=True))}


def solve_calibration_cells(person, studies):
    """Find a bin of the calibration curve, or a cell of the confusion matrix, whose prediction is the person's."""
    for number, seen in enumerate(studies):
        if seen.task["target"] != person.secret:
            continue
        for query in seen.find_queries(".measures"):
            center, scale = query.arguments.get("evaluation_unit", (0, 1))
            cells = list(query.total["curve"][0, 1:].reshape(-1, 3))
            if person.secret == "virus":
                gram = query.total["moments"]
                cells += [(gram[0, cell], gram[0, cell] * (cell < 4), gram[cell, 6]) for cell in range(2, 6)]
            for own, (rows, outcomes, predictions) in itertools.product(predict(person, seen, query), cells):
                if rows == person.rows and abs(center + scale * predictions / rows - own) < 1e-5:
                    value = center + scale * outcomes / rows
                    yield f"{query.statistic.name} of study {number}", guess_near(person, value)


def predict(person, seen, query):
    """Return the person's prediction by each model that a query evaluates."""
    if "parameters" in query.arguments:
        return [weights.predict(person, seen, each) for each in np.atleast_2d(query.arguments["parameters"])]
    design = seen.find_queries("regression.moments")[0].statistic.design
    eta = query.arguments["coefficients"] @ build_row(seen, design, person.known)
    if design.family == "linear":
        return design.target_center + design.target_scale * eta
    return expit(eta) if design.family == "logistic" else np.exp(eta)


def solve_cohort_buckets(person, studies):
    """Find one of the person's numbers alone in its hash bucket, which the cohort's sums count by outcome."""
    for number, seen in enumerate(studies):
        if not seen.task["target"] == person.secret == "virus":
            continue
        for query in seen.find_queries("cohort.sums"):
            layout = query.statistic.layout
            for place, index in enumerate(layout.numeric):
                name = layout.variables[index].name
                if person.known.get(name) is not None:
                    buckets = query.total["buckets"][1:, place]
                    inside = buckets[:, hash(person.known[name]) % buckets.shape[1]].round(6)
                    if sorted(inside) in ([0, 1], [0, person.rows]):
                        yield f"{name} of study {number}", guess_near(person, inside.argmax())


def solve_survival_slots(person, studies):
    """Find the day of death in the counts behind Kaplan-Meier curves."""
    if person.secret != "days":
        return
    histograms = {}
    for number, seen in enumerate(studies):
        for query in seen.find_queries("survival.counts"):
            statistic = query.statistic
            edges = np.repeat(_build_grid(statistic.times, query.arguments.get("step", [0])[0]), 2)
            deaths = query.total["rows"][:, 1, :-1]
            histograms[f"{len(edges)} slots of study {number}"] = (edges, deaths.sum(axis=0))
            if statistic.group is not None:
                variable = statistic.schema.predictors[statistic.group]
                level = seen.find_level(variable, person.known[variable.name])
                histograms[f"{len(edges)} slots of a group of study {number}"] = (edges, deaths[level])
        for query, search, ends, event in _list_grids(seen):
            cuts = search.list_cuts()
            places = np.flatnonzero(cuts.series == event)
            places = places[cuts.stop[places].argsort()]
            deaths = np.diff(query.total["rows"][places].round(), prepend=0)
            if len(places) and ends[cuts.stop[places[-1]]] == np.inf:
                histograms[f"grid of study {number}"] = (ends[cuts.stop[places[:-1]]], deaths)
    yield from _solve_histograms(person, histograms)


def _list_grids(seen):
    """Yield each query on a pooled grid, with its search, the time of each edge, and the series of all deaths."""
    for query in seen.transcript.queries:
        if query.statistic.name.endswith("survival.grid_counts"):
            times = time_tree.build_tree().times
            ends = np.array([0, *np.column_stack([times - 1e-9, times + 1e-9]).ravel(), np.inf])
            yield query, follow_search(query), ends, time_grid.EVENT


def solve_first_jumps(person, studies):
    """Take the first period with a risk or a step of a curve as that of a death whose rank is known."""
    if person.mark not in EARLIER_DEATHS:
        return
    has_risen = {}
    for seen in studies:
        if seen.results is None or seen.results.regression is None:
            continue
        shown = {each.time for each in seen.results.regression.risks if each.risk.value}
        for time in seen.study["study"].get("risk_at", ()):
            has_risen.setdefault("risks", {})[time] = time in shown
        for curve in seen.results.survival:
            for time, estimate in zip(curve.times, curve.survival, strict=True):
                has_risen.setdefault(f"curve {curve.label}", {})[time] = (estimate.value or 1) < 1
    for label, by_time in has_risen.items():
        yield label, _find_first_rise(by_time)


def solve_first_large_period(person, studies):
    """Find the first fixed time by which enough people have died. The last of them died after the time before it."""
    if person.mark not in EARLIER_DEATHS:
        return
    is_large = {}
    for seen in studies:
        for _, search, ends, event in _list_grids(seen):
            for periods, has_passed in search.tested:
                for place in np.flatnonzero((periods.series == event) & (ends[periods.start] < 1)):
                    is_large[np.floor(ends[periods.stop[place]])] = has_passed[place]
    yield "verdicts", _find_first_rise(is_large)


def _find_first_rise(has_risen):
    day = min((time for time, is_up in has_risen.items() if is_up), default=np.nan)
    before = max((time for time in has_risen if time < day), default=0)
    return before + 0.5, day + 0.5


def solve_agreement_bins(person, studies):
    """Find the secret in the counts from which the sites' common encoding is derived."""
    histograms = {}
    for number, seen in enumerate(studies):
        for attempt, column, counts in list_counted_columns(seen):
            label = f"count {attempt} of study {number}"
            if column["name"] == person.secret and column["edges"]:
                histograms[label] = (column["edges"], counts[:-1])
            elif column["name"] == person.secret and list(column["categories"]) == ["no", "yes"]:
                histograms[label] = ([0.5], counts[:2])
    yield from _solve_histograms(person, histograms)


def list_counted_columns(seen):
    """Yield (number of the counting run, column, counts); the last count is that of missing values."""
    for attempt, (columns, total) in enumerate(seen.transcript.counts):
        ends = np.cumsum([len(each["categories"] or each["edges"]) + 2 for each in columns])
        for column, counts in zip(columns, np.split(total.round(), ends), strict=False):
            yield attempt, column, counts


def _solve_histograms(person, histograms):
    """Yield the bin of a histogram, or of the difference of two, that is known to be the person's."""
    for label, (edges, counts) in histograms.items():
        if counts.any() and (person.mark == "highest secret" or counts.sum() == person.rows):
            yield label, _find_last_bin(edges, counts)
    for one, other in itertools.combinations(histograms, 2):
        edges, counts = histograms[one]
        if np.array_equal(edges, histograms[other][0]):
            difference = abs(counts - histograms[other][1])
            if difference.sum() == difference.max() == person.rows:
                yield f"{one} - {other}", _find_last_bin(edges, difference)


def _find_last_bin(edges, counts):
    place = np.flatnonzero(counts)[-1]
    return tuple([-np.inf, *edges, np.inf][place : place + 2])
