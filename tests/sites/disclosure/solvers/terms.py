"""Solves for a secret from the sums of any formula.

The analyst computes what a row adds to each sum: for the person with each possible secret, and for people whom it has
made up itself. So it knows how the columns are distributed and rounded, but no real row.
"""

import functools
import json
from typing import NamedTuple

import numpy as np
from scipy.special import expit, xlogy

from quorate.statistics.regression.site_sums import unpack
from tests.sites.disclosure.population import Person, draw_others
from tests.sites.disclosure.rows import find_selected, to_columns
from tests.sites.disclosure.solvers import find_tolerance
from tests.sites.disclosure.solvers.sums import read_sums

_POPULATIONS = 8
_SEPARATION = 6  # standard deviations of the others' share between two guesses, as in `find_least_leverage`
_MAX_SUMS = 300
_UNKNOWN = (
    {"lab": 3.1, "virus": "no", "days": 251, "visits": 1},
    {"lab": 6.7, "virus": "yes", "days": 377, "visits": 7},
)


class Parts(NamedTuple):
    """Some sums (k,), and what each made-up row (n, k) and the person with each candidate (c, k) add to them."""

    totals: np.ndarray
    others: np.ndarray
    own: np.ndarray


def solve_terms(person, studies):
    """Find a combination of the unweighted sums of all studies to which the others add almost nothing."""
    yield from _discriminate(person, studies, [_list_products])


def solve_row_weights(person, studies):
    """Do the same with the sums in which offsets, exposures and coefficients weigh the rows."""
    yield from _discriminate(person, studies, [_list_weighted])
    yield from _discriminate(person, studies, [_list_weighted, _list_products])


def solve_decimals(person, studies):
    """Find a sum to which all others add multiples of a power of ten, and read the person's part from the remainder."""
    candidates = _list_candidates(person)
    for number, seen in enumerate(studies):
        parts = _compute_parts(person, seen, _list_products)
        if parts is None:
            continue
        for step in (1, 0.1, 0.01, 0.001):
            is_round = (_find_remainder(parts.others[::5], step) < 1e-7).all(axis=0) & parts.others.any(axis=0)
            is_telling = (_find_remainder(parts.own - parts.own[0], step) > 1e-4).any(axis=0)
            for place in np.flatnonzero(is_round & is_telling):
                values = candidates
                own = parts.own[:, place]
                if person.secret == "lab" and person.mark != "extreme secret":
                    values = np.arange(candidates[0], candidates[-1], 0.001).round(3)
                    own = np.interp(values, candidates, own)
                fitting = values[_find_remainder(parts.totals[place] - own, step) < 1e-5]
                if len(fitting):
                    yield f"sum {place} of study {number}", (fitting.min(), fitting.max())


def _find_remainder(values, step):
    return abs(values / step - np.round(values / step))


def _discriminate(person, studies, readers):
    """Yield the range of the candidates that no linear discriminant tells from the most likely one.

    Half of the made-up people give the discriminants, and the other half measure their noise.
    """
    found = [_compute_parts(person, seen, read) for read in readers for seen in reversed(studies)]
    if not any(found[: len(studies)]):
        return
    totals, others, own = (np.hstack(each)[..., :_MAX_SUMS] for each in zip(*filter(None, found), strict=True))
    if not np.ptp(own, axis=0).any():
        return
    scale = np.sqrt(np.square(others).sum(axis=0) / _POPULATIONS) + 1e-3 * abs(own).max(axis=0) + 1e-6
    residuals = (totals - others.sum(axis=0) / _POPULATIONS - own) / scale
    fitting, measuring = np.array_split(others / scale / np.sqrt(_POPULATIONS / 2), 2)
    weights = np.linalg.solve(fitting.T @ fitting + 1e-13 * np.eye(len(scale)), residuals.T).T
    best = np.argmin((weights * residuals).sum(axis=1))
    weights = weights - weights[best]
    signal = (weights * (residuals - residuals[best])).sum(axis=1)
    noise = np.linalg.norm(measuring @ weights.T, axis=0) + 1e-7 * np.linalg.norm(weights, axis=1)
    candidates = _list_candidates(person)
    distance = abs(candidates - candidates[best]) / (2 * find_tolerance(person))
    is_excluded = signal > _SEPARATION * np.maximum(distance, 1) * noise
    is_excluded &= abs(weights @ residuals[best]) < signal / 3
    margin = (candidates[1] - candidates[0]) * 0.9
    remaining = candidates[~is_excluded]
    yield f"{len(readers)} kinds of sums", (remaining.min() - margin, remaining.max() + margin)


def _list_candidates(person):
    if person.mark == "extreme secret":
        return np.arange(1000.0, 10_000, 50)
    if person.mark == "highest secret":
        return {"lab": np.arange(8, 14, 0.05), "days": np.arange(450.0, 820)}[person.secret]
    ranges = {"virus": (0, 2, 1), "visits": (0, 9, 1), "days": (0, 391, 1), "lab": (2.5, 7.5, 0.05)}
    return np.arange(*ranges[person.secret], dtype=float)


@functools.lru_cache(1)
def _make_up_columns(text):
    """Return the rows of a person, given as JSON, with each candidate and each of `_UNKNOWN`; then other people's."""
    person = Person(*json.loads(text))
    values = ["no", "yes"] if person.secret == "virus" else _list_candidates(person)
    rows = [person.known | unknown | {person.secret: value} for unknown in _UNKNOWN for value in values]
    repeats = [person.rows] * len(rows)
    for number in range(_POPULATIONS):
        for table in draw_others(f"made up {number}", person):
            for row in table:
                if row is rows[-1]:
                    repeats[-1] += 1
                else:
                    rows.append(row)
                    repeats.append(1)
    columns = {"start": np.zeros(len(rows))} | to_columns(rows)
    return columns, np.array(repeats)


def _compute_parts(person, seen, read):
    """Return the `Parts` of the sums that don't depend on the person's other secrets; None if there are none."""
    if read not in seen.cache:
        seen.cache[read] = _read_parts(person, seen, read)
    return seen.cache[read]


def _read_parts(person, seen, read):
    queries = seen.find_queries("regression.moments")
    if not queries:
        return None
    design = queries[0].statistic.design
    columns, repeats = _make_up_columns(json.dumps(person))
    records = seen.build_records(design.schema, columns)
    pairs = list(read(person, seen, queries[0], records))
    if not pairs:
        return None
    totals = np.hstack([total for total, _ in pairs])
    parts = np.column_stack([part for _, part in pairs]) * repeats[:, None]
    parts[~find_selected(seen.task, columns) | design.find_missing(records).any(axis=1)] = 0
    parts[~np.isfinite(parts)] = 0
    count = len(_list_candidates(person))
    own, alternative, others = np.split(parts, [count, 2 * count])
    is_usable = np.isclose(own, alternative).all(axis=0) & np.isfinite(totals) & parts.any(axis=0)
    is_usable &= abs(parts).max(axis=0) < 1e100
    return Parts(totals[is_usable], others[:, is_usable], own[:, is_usable])


def _multiply_pairs(matrix):
    rows, columns = np.triu_indices(matrix.shape[1])
    return matrix[:, rows] * matrix[:, columns]


def _list_products(person, seen, query, records):
    """Yield (sums, each row's parts) of the Gram matrix and of the cohort's means, in the columns' own units."""
    design = query.statistic.design
    outcome = design.read_outcome(records)
    if design.family == "linear":
        outcome = outcome - design.read_offset(records)
    matrix = np.column_stack([design.build_matrix(records, 0), (outcome - design.target_center) / design.target_scale])
    change = np.diag([*(term.scale for term in design.terms), design.target_scale])
    change[:, 0] += [*(term.center for term in design.terms), design.target_center]
    if design.family == "cox":  # whose sums with the outcome are blurred
        change = change[:-1]
    gram = change @ unpack(query.total["products"][0], design.width + 1) @ change.T
    matrix = matrix @ change.T
    matrix[abs(matrix) < 1e-12] = 0
    yield gram[np.triu_indices(len(gram))], _multiply_pairs(matrix)

    cohort = read_sums(person, seen).get("cohort")
    schema = design.schema
    variables = [*schema.predictors, schema.target, schema.time]
    for variable, values in zip(variables, [*records.values.T, records.target, records.time], strict=True):
        if cohort is not None and variable is not None and variable.name in cohort.names:
            yield cohort.select([variable.name], ["1", variable.name])[0], np.column_stack([values, values**2])


def _list_weighted(person, seen, query, records):
    """Yield (sums, each row's parts) of the first steps and the last one of any regression but Cox's."""
    design = query.statistic.design
    if design.family == "cox":
        return
    _, repeats = _make_up_columns(json.dumps(person))
    x = design.build_matrix(records, 0)
    y = design.read_outcome(records)
    offset = design.read_offset(records)
    if design.family == "linear":
        y = (y - offset - design.target_center) / design.target_scale
    steps = [each for each in seen.find_steps() if each.arguments["is_wanted"][0]]
    for step in (*steps[-1:], *steps[:-1][:3]):
        eta = x @ step.arguments["coefficients"][0] + offset
        if design.family == "linear":
            mean = eta - offset
            weight = np.ones(len(y))
        elif design.family == "logistic":
            mean = expit(eta)
            weight = mean * (1 - mean)
            yield step.total["objective"][0], y * eta - np.logaddexp(0, eta)
        else:
            mean = weight = np.exp(eta)
            yield step.total["objective"][0], y - mean - xlogy(y, y / mean)
            yield step.total["pearson"], (y - mean) ** 2 / mean
        yield step.total["gradient"][0], x * (y - mean)[:, None]
        yield step.total["information"][0], _multiply_pairs(x) * weight[:, None]
        if "scores" in step.total:  # a person's rows are added before they are squared
            yield step.total["scores"], _multiply_pairs(x * (y - mean)[:, None]) * repeats[:, None]
    if design.family == "poisson":
        mean = y + 0.1
        working = np.column_stack([x, np.log(mean) - offset + (y - mean) / mean])
        yield query.total["start"][0], _multiply_pairs(working) * mean[:, None]
