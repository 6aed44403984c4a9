"""The checks find the faults that were planted, in pairs and from masked sums, and name no other site."""

import numpy as np
import pandas as pd
import pytest

from quorate.statistics.checks import typical_site
from quorate.statistics.checks.faults import list_faults
from quorate.statistics.disclosure.answers.profiles import Profiler
from tests.statistics.checked_sites import check_sites


def draw_weights(random):
    return random.normal(random.uniform(75, 85), 14, random.integers(130, 300))


def draw_codes(random, share=0.5):
    return (random.random(random.integers(130, 300)) < share) * 1.0


def judge(columns, has_rules=False, outcomes=None):
    """Return the faults as (site, kind), which must be the same in both ways. By default, `x` has no effect."""
    outcomes = outcomes or [np.arange(len(each)) % 2 for each in columns]
    tables = [pd.DataFrame({"x": x, "y": y}) for x, y in zip(columns, outcomes, strict=True)]
    in_pairs, under_masks = (
        [(each.site, each.kind) for each in list_faults(found, ())] for found in check_sites(tables, has_rules)
    )
    assert in_pairs == under_masks
    return in_pairs


@pytest.mark.parametrize(("sites", "faulty"), [(2, 1), (3, 0), (3, 1), (4, 1), (5, 2), (12, 3)])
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
    assert found[:faulty] == [(site, kind) for site in range(faulty)]
    assert len(found) == (sites if 2 * faulty == sites else faulty)


def test_a_tie_stops_the_study():
    random = np.random.default_rng(4)
    tables = [pd.DataFrame({"y": factor * draw_weights(random), "x": 1.0}) for factor in (1, 1, 2.2, 2.2)]
    assert all(list_faults(found, ()) for found in check_sites(tables))


def test_a_constant_is_found_among_sites_that_vary_to_different_degrees():
    assert judge([np.zeros(300), np.arange(300) // 2 % 2.0, (np.arange(300) % 7 == 0) * 1.0]) == [(0, "constant")]


@pytest.mark.parametrize("has_rules", [False, True])
def test_swapped_codes_of_equal_frequency_show_in_the_outcome(has_rules):
    random = np.random.default_rng(0)
    sexes = [draw_codes(random) for _ in range(3)]
    pressures = [random.normal(120 + 10 * each, 8) for each in sexes]
    assert judge([1 - sexes[0], *sexes[1:]], has_rules, pressures) == [(0, "direction")]


@pytest.mark.parametrize(("share", "expected"), [(0.8, [(0, "frequencies")]), (0.6, [])])
def test_other_frequencies_are_a_fault_only_if_they_are_swapped(share, expected):
    random = np.random.default_rng(0)
    assert judge([draw_codes(random, each) for each in (share, 0.2, 0.2)]) == expected


@pytest.mark.parametrize(("has_rules", "rows", "is_found"), [(False, 1, True), (True, 4, False), (True, 5, True)])
def test_a_site_with_rules_reports_no_code_of_few_people(has_rules, rows, is_found):
    random = np.random.default_rng(0)
    columns = [draw_weights(random) for _ in range(3)]
    columns[0][:rows] = 999
    assert judge(columns, has_rules) == [(0, "far value")] * is_found


def test_a_site_that_is_too_small_to_be_compared_reports_a_code():
    random = np.random.default_rng(0)
    assert judge([np.r_[999, draw_weights(random)[:12]], draw_weights(random)]) == [(0, "far value")]


@pytest.mark.parametrize(("sites", "expected"), [(1, [(0, "far value")]), (3, [])])
def test_a_frequent_zero_is_a_code_only_if_other_sites_lack_it(sites, expected):
    random = np.random.default_rng(0)
    columns = [draw_weights(random) for _ in range(3)]
    for each in columns[:sites]:
        each[::3] = 0
    assert judge(columns) == expected


@pytest.mark.parametrize(("described", "hidden"), [(1, "sums"), (2, "squares")])
def test_the_sums_do_not_determine_the_figures_of_one_or_two_sites(described, hidden):
    random = np.random.default_rng(0)
    descriptions = []
    for size in [200] * described + [10] * (3 - described):
        profile = Profiler([5], 10).describe(random.normal(80, 14, size), np.arange(size), True)
        lacking = np.full((1, 1), np.nan)
        descriptions.append({"profiles": np.array([profile], dtype=float), "shares": lacking, "directions": lacking})
    counts = sum(map(typical_site.count_figures, descriptions))
    assert not any(typical_site.sum_figures(each, counts)[hidden].any() for each in descriptions)
