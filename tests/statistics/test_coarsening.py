"""What the server receives from sites with rules for evaluations and curves, and how close the results stay."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from scipy import special, stats

from quorate._disclosure.answers.support import find_least_rows
from quorate._disclosure.people.grouping import coarsen_by_class, coarsen_values
from quorate._disclosure.people.identities import identify_records
from quorate.core.prng import Rand
from quorate.statistics import Disclosure, Site, evaluation, run_locally
from quorate.tasks.records import Records, Schema, Variable

RULES = Disclosure(has_rules=True, min_sites=3)
SCHEMA = Schema(
    predictors=(Variable("score"), Variable("arm", categories=("a", "b"))),
    target=Variable("died", categories=("no", "yes")),
    event=1,
    time=Variable("days"),
)


class Scores:
    def __init__(self, outcome):
        self.outcome = outcome
        self.argument_shapes = {}

    def predict(self, site, arguments):
        score = site.train.values[:, 0]
        if self.outcome == "classes":
            return site.train, special.softmax(np.outer(score, [0, 1, 0.5]), axis=1)
        return site.train, special.expit(score) if self.outcome in ("binary", "count") else score


def make_site(number, outcome="binary", rows=200, visits=1):
    chance = np.random.default_rng(number)
    score = chance.normal(size=rows)
    target = (chance.random(rows) < special.expit(score)).astype(float)
    if outcome == "number":
        target = score + chance.normal(size=rows)
    values = np.column_stack([score, chance.integers(2, size=rows)])
    records = Records(values, target, chance.exponential(300 * np.exp(-score)), np.arange(rows), np.arange(rows))
    records = identify_records(records, np.arange(rows) // visits)
    return Site(number, records, records.select(np.arange(0)), Rand(0), RULES)


def run_and_record(procedure, statistics, sites):
    """Return a procedure's result and the totals that it receives, after checking the support of each answer."""
    totals = []
    by_name = {each.name: each for each in statistics}

    def record():
        answers = None
        while True:
            try:
                query = procedure.send(answers)
            except StopIteration as end:
                return end.value
            if sites[0].disclosure.has_rules:
                assert min(by_name[query.statistic].find_support(sites[0], query.arguments).people) >= 5
            answers = yield query
            totals.append(answers.total)

    return run_locally(record(), statistics, sites), totals


def evaluate(sites, outcome="binary"):
    model = Scores(outcome)

    def validate():
        found = yield from evaluation.evaluate("model", {}, "held_out", schema=SCHEMA, outcome=outcome)
        return (yield from evaluation.evaluate_gains("model", {}, found, outcome))

    statistics = evaluation.build_statistics("model", SCHEMA, model, outcome=outcome, baseline=model)
    return run_and_record(validate(), statistics, sites)


@pytest.mark.parametrize("seed", range(12))
def test_each_class_and_value_is_shared_by_five_people(seed):
    chance = np.random.default_rng(seed)
    people = np.repeat(np.arange(5 + 4 * seed), chance.integers(1, 2 + seed % 3 * 4, 5 + 4 * seed))
    values = chance.standard_cauchy(len(people)).round(seed % 4)
    classes, coarse = coarsen_by_class((chance.random(len(people)) < 0.2).astype(float), values, people, 5)
    for each, value in zip(classes, coarse, strict=True):
        assert len(set(people[(classes == each) & (coarse == value)])) >= 5


def test_no_coarse_value_is_a_persons_or_follows_an_outlier():
    values = np.sort(np.random.default_rng(0).normal(size=50))
    coarse = coarsen_values(values, np.arange(50), 5)
    assert not np.isin(coarse, values).any()
    values[-1] = 1e9
    np.testing.assert_array_equal(coarsen_values(values, np.arange(50), 5), coarse)


def test_sites_with_one_event_and_with_none_look_alike():
    values = np.repeat([0.1, 0.7], 20)
    without = coarsen_by_class(np.zeros(40), values, np.arange(40), 5)
    with_one = coarsen_by_class(np.eye(40)[-1], values, np.arange(40), 5)
    np.testing.assert_array_equal(without, with_one)


@pytest.mark.integration
def test_histograms_have_no_small_count_and_give_nearly_the_true_auc():
    sites = [make_site(number) for number in range(3)]
    found, totals = evaluate(sites)
    counts = np.array([each["bins"][:2] for each in totals if "bins" in each])
    assert counts[counts > 0].min() >= 5
    score = np.concatenate([each.train.values[:, 0] for each in sites])
    died = np.concatenate([each.train.target for each in sites]) == 1
    auc = stats.mannwhitneyu(score[died], score[~died]).statistic / died.sum() / (~died).sum()
    assert found.pooled.measures["auc"].value == pytest.approx(auc, abs=0.005)
    assert "groups of at least 5 people" in found.method


@pytest.mark.integration
@pytest.mark.parametrize("visits", [1, 2])
@pytest.mark.parametrize("outcome", ["binary", "classes", "number", "count", "survival"])
def test_coarsened_measures_lie_in_the_exact_intervals(outcome, visits):
    sites = [make_site(number, outcome, visits=visits) for number in range(3)]
    sites = [replace(each, train=replace(each.train, person=each.train.origin)) for each in sites]
    coarse, _ = evaluate(sites, outcome)
    exact, _ = evaluate([replace(each, disclosure=Disclosure()) for each in sites], outcome)
    assert "coarsened" not in exact.method
    for name, each in exact.pooled.measures.items():
        assert each.lower < coarse.pooled.measures[name].value < each.upper


def test_nothing_is_pooled_if_fewer_than_min_sites_have_rows():
    found, totals = evaluate([make_site(0), make_site(1), make_site(2, rows=0)])
    assert not found.pooled.measures
    assert "`min_sites = 3`" in found.pooled.note
    assert "auc" in found.by_site[0].measures
    assert not any(each.any() for total in totals[1:] for each in total.values())


@pytest.mark.integration
@pytest.mark.parametrize("min_cell", [6, 7, 11])
def test_a_recipes_higher_min_cell_tells_no_more_than_the_sites_own(min_cell):
    limits = replace(RULES, min_cell=min_cell, own_min_cell=5, min_sites=1)
    received = []
    for events in range(38, 43):
        site = replace(make_site(0), disclosure=limits)
        site.train.values[:] = 0
        site.train.time[:] = 10
        site.train.target[:] = np.arange(200) < events
        received.append(evaluate([site])[1])
    np.testing.assert_equal(received[1:], received[:-1])


@pytest.mark.parametrize("is_selected", [True, False])
@pytest.mark.parametrize("outcome", [0, 1])
def test_no_long_group_shows_the_person_with_many_rows(is_selected, outcome):
    everybody = np.repeat(np.arange(81), [6, *[1, 2] * 40])
    people = everybody if is_selected else everybody[6:]
    site = SimpleNamespace(read_unfiltered=lambda: SimpleNamespace(person=everybody))
    least_rows = find_least_rows(site, people, 5)
    assert least_rows == 6 + 2 + 2 + 2 + 1
    classes = np.where(people == 0, outcome, people % 4 // 2).astype(float)
    coarse = coarsen_by_class(classes, people.astype(float), people, 5, least_rows)
    lengths = np.unique(np.column_stack(coarse), axis=0, return_counts=True)[1]
    assert not (lengths[:-1] % least_rows).any()
