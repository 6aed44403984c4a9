"""Poisson regression at sites with rules: negative counts, and the dispersion."""

from dataclasses import replace

import numpy as np
import pytest

from quorate.statistics import Disclosure
from quorate.statistics.inputs.models import Models
from quorate.statistics.inputs.recoding import Recoding
from quorate.statistics.regression.site_sums import Moments, NewtonSums
from quorate.statistics.regression.summary import summarize_fit
from quorate.tasks.disclosure.language import list_unsafe_terms
from tests.disclosure.poisson_site import AT_ZERO, LIMITS, POISSON, make_site
from tests.sites.disclosure.federation import Federation, format_recipe
from tests.statistics.regression.studies import column, fit_sites, simulate


def regress(table, limits):
    design = replace(table.design(), recoding=Recoding.begin(table.schema, limits))
    sites = [replace(each, disclosure=limits) for each in table.sites]
    return summarize_fit(fit_sites(design, sites), {})


@pytest.mark.parametrize("events", [0, 1])
def test_dispersion_is_called_a_lower_bound_whatever_her_outcome(events):
    table = simulate("poisson")
    table.time[0] = 1e-5
    table.y[0] = events
    found = regress(table, LIMITS)
    exact = regress(table, Disclosure())
    assert found.dispersion_is_lower_bound
    assert not exact.dispersion_is_lower_bound
    assert found.dispersion <= exact.dispersion
    assert "lower bound" in found.method
    assert column(found, "std_error") == pytest.approx(column(exact, "std_error"))


@pytest.mark.parametrize("place", ["fitted", "incomplete", "held out", "filtered"])
@pytest.mark.parametrize("statistic", [Moments, NewtonSums])
def test_no_sum_leaves_wherever_a_negative_count_is(statistic, place):
    site = make_site()
    table = site.train
    table.target[0] = -1
    if place == "incomplete":
        table.values[0] = np.nan
    elif place == "held out":
        site = replace(make_site(), test=table)
    elif place == "filtered":
        site = replace(make_site(), read_unfiltered=lambda: table)
    view = statistic(POISSON, Models())._view
    assert view.count_support(site, view.read(site, AT_ZERO)).has_negative_count
    table.target[0] = 0
    assert not view.count_support(site, view.read(site, AT_ZERO)).has_negative_count


@pytest.mark.parametrize(("outcome", "waits"), [("y", False), ("I(y / 2)", False), ("I(90 - y)", True)])
def test_shifted_count_waits_for_the_operator(outcome, waits):
    task = {"formula": f"{outcome} ~ a"}
    assert not list_unsafe_terms(task)
    assert bool(list_unsafe_terms(task, "poisson")) == waits
    assert bool(list_unsafe_terms(task | {"time": "years"})) == waits


@pytest.mark.slow
def test_refusal_of_a_negative_count_ignores_the_filter_and_its_remedy_works(tmp_path):
    chance = np.random.default_rng(0)
    tables = [[{"age": 30 + row % 40, "y": chance.poisson(3)} for row in range(160)] for _ in range(3)]
    tables[0][0]["y"] = -1
    federation = Federation(tmp_path, tables, similar_studies="allow")
    program = {"name": "regression", "family": "poisson"}
    with_her, without_her, repaired = (
        federation.run(format_recipe({"formula": "y ~ age", "rows": rows}, program))
        for rows in ({"age": {"min": 30}}, {"age": {"min": 35}}, {"y": {"min": 0}})
    )
    assert with_her.why == without_her.why
    assert "`{min = 0}` in `rows`" in with_her.why
    assert repaired.study.regression.dispersion_is_lower_bound
