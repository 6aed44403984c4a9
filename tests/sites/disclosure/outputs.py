"""Turns all that a server gets into named arrays. Equal names have equal shapes, and an absent output counts as 0."""

from collections import Counter

import numpy as np

from quorate.federated.statistics import is_query
from quorate.privacy import threshold_tests
from quorate.statistics.regression.site_sums import unpack
from tests.sites.disclosure.solvers import follow_search
from tests.sites.disclosure.solvers.signs import list_texts

_KEYS = ("screening.limits", "screening.key")


def list_outputs(seen):
    """Return all outputs of a study."""
    transcript = seen.transcript
    found = list_decisions(seen)
    for label, query in label_queries(transcript).items():
        found |= read_answer(label, query)
    _flatten("agreement", [total for _, total in transcript.counts], found)
    _flatten("features", transcript.features, found)
    _flatten("rounds", transcript.rounds, found)
    _flatten("facts", {site: facts.get("samples") for site, facts in transcript.facts}, found)
    replies = [(each.numbers, each.tensors) for each in transcript.replies if not is_query(each.kind)]
    _flatten("replies", replies, found)
    if seen.results is not None:
        _flatten("published", seen.results.model_dump(), found)
    return found


def list_decisions(seen):
    """Return a study's decisions, refusals, errors and other texts."""
    return {text: np.ones(1) for text in list_texts(seen.transcript)}


def label_queries(transcript):
    """Return the queries by name and repetition, but for those that exchange random keys."""
    counts = Counter()
    found = {}
    for query in transcript.queries:
        name = query.statistic.name
        counts[name] += 1
        if name not in _KEYS:
            found[f"{name} #{counts[name]}:"] = query
    return found


def read_answer(label, query):
    """Return the outputs of one query. Their names begin with its label."""
    found = {}
    if label.startswith("screening.tests"):
        for test in query.statistic.own_shapes:
            has_passed, _ = threshold_tests.decode_verdicts(each[test] for each in query.by_site.values())
            failed = ~has_passed
            tests = query.statistic.scope.list_tests(query.statistic.stage)[test]
            if tests.blocks is not None:  # the order within a block is secret
                failed = np.bincount(np.broadcast_to(tests.blocks, tests.shape).ravel(), failed)
            _flatten(f"{label} fails {test}", failed, found)
        return found
    if "survival.grid_tests" in label:
        _flatten(f"{label} passes", _decode_periods(query), found)
        return found
    _flatten(label, query.total, found)
    if "regression.derivatives" in label and np.isfinite(query.total["information"]).all():
        # To first order, the published estimates move as this step of Newton's method does.
        gradient = query.total["gradient"][0]
        inverse = np.linalg.pinv(unpack(query.total["information"][0], len(gradient)), 1e-9, hermitian=True)
        _flatten(f"{label} estimates", inverse @ gradient, found)
    _flatten(f"{label} site", query.by_site, found)
    return found


def _decode_periods(query):
    """Return which periods of time have enough people."""
    search = follow_search(query)
    shape = (search.count_tests(), search.steps * len(query.by_site) + 1, 2)
    messages = (each["tests"][: np.prod(shape)].reshape(shape) for each in query.by_site.values())
    return threshold_tests.decode_two_sided(messages)[0]


def _flatten(name, value, found):
    if isinstance(value, dict):
        for key, each in value.items():
            _flatten(f"{name} {key}", each, found)
    elif isinstance(value, list | tuple):
        _flatten(name, dict(enumerate(value)), found)
    elif value is None or isinstance(value, str):
        found[f"{name} = {value}"] = np.ones(1)
    else:
        numbers = np.asarray(value, dtype=float)
        is_shown = np.isfinite(numbers)
        found[f"{name} {numbers.shape}"] = np.where(is_shown, numbers, 0).ravel()
        if not is_shown.all():
            found[f"{name} {numbers.shape} withheld"] = 1.0 - is_shown.ravel()
