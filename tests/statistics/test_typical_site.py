"""A site that compares itself with pooled sums finds the faults that were planted, whatever the number of sites."""

import numpy as np
import pytest

from quorate.statistics.checks import typical_site
from quorate.statistics.checks.verdicts import _judge, _read
from quorate.statistics.disclosure.answers.data_checks import Checked
from quorate.statistics.disclosure.answers.profiles import Profiler

COLUMN = Checked("x", "predictor")


def describe(values):
    profile = Profiler([5], 10).describe(values, np.arange(len(values)), True)
    return {"profiles": np.array([profile], dtype=float), "shares": np.full((1, 1), np.nan)}


def pool(descriptions):
    counts = sum(map(typical_site.count_figures, descriptions))
    parts = [typical_site.sum_figures(each, counts) for each in descriptions]
    return {"counts": counts} | {name: sum(each[name] for each in parts) for name in ("sums", "squares")}


def judge(columns):
    descriptions = list(map(describe, columns))
    pooled = pool(descriptions)
    return [
        list(_judge(COLUMN, _read(own, 0), [_read(typical_site.estimate(own, pooled), 0)], 5)) for own in descriptions
    ]


def draw_weights(random):
    return random.normal(random.uniform(75, 85), 14, random.integers(100, 400))


def draw_codes(random):
    return random.integers(0, 2, random.integers(100, 400)).astype(float)


@pytest.mark.parametrize(("sites", "faulty"), [(2, 1), (3, 0), (3, 1), (4, 1), (4, 2), (5, 2), (12, 3)])
@pytest.mark.parametrize(
    ("draw", "change", "kind"),
    [
        (draw_weights, lambda values: values * 2.2, "larger"),
        (draw_weights, lambda values: values * 1e15, "larger"),
        (draw_weights, lambda values: values / 1000, "smaller"),
        (draw_codes, lambda values: values + 1, "codes"),
        (lambda random: draw_codes(random) + 250.1, lambda values: values + 0.1, "codes"),
    ],
)
def test_the_sites_that_differ_from_most_others_have_a_finding(sites, faulty, draw, change, kind):
    random = np.random.default_rng(sites)
    columns = [draw(random) for _ in range(sites)]
    found = judge([*map(change, columns[:faulty]), *columns[faulty:]])
    assert found[:faulty] == [[kind]] * faulty
    assert [bool(each) for each in found[faulty:]] == [2 * faulty == sites] * (sites - faulty)


def test_a_constant_is_found_among_sites_that_vary_to_different_degrees():
    columns = [np.zeros(300), np.arange(300) % 2.0, (np.arange(300) % 8 == 0) * 1.0]
    assert judge(columns)[0] == ["constant"]


@pytest.mark.parametrize(("described", "hidden"), [(1, "sums"), (2, "squares")])
def test_the_sums_do_not_determine_the_figures_of_one_or_two_sites(described, hidden):
    random = np.random.default_rng(0)
    columns = [random.normal(80, 14, 200 if site < described else 10) for site in range(3)]
    assert not pool(list(map(describe, columns)))[hidden].any()
