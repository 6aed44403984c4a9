import numpy as np
import pytest

from benchmarks.support.simulated_cohorts import (
    SICK,
    WARD,
    build_site,
    describe_sites,
    draw_sites,
    find_determined_counts,
)
from quorate.statistics import Disclosure
from quorate.statistics.cohort_counts import CohortCells, Layout
from quorate.tasks.records import Schema, Variable

DOSE = Variable("dose", (), 3.0, 7.0)


def find_cells(cohort, variable, kind, category=""):
    (row,) = [each for each in cohort.rows if (each.variable, each.kind, each.category) == (variable, kind, category)]
    return row.cells


def alternate(rows):
    return np.arange(rows) % 2


def list_means(*doses, **more):
    """Return the means of all rows, of both outcomes and of each site."""
    sites = [build_site(number, alternate(len(each)), each, **more) for number, each in enumerate(doses)]
    return [cell.mean for cell in find_cells(describe_sites(Schema((DOSE,), SICK, 1), sites).cohort, "dose", "mean")]


@pytest.mark.integration
@pytest.mark.parametrize("min_cell", [1, 5])
def test_the_table_equals_pandas_on_the_pooled_rows(min_cell):
    import pandas

    random, rows = np.random.default_rng(0), 900
    table = pandas.DataFrame({"site": random.integers(0, 3, rows), "sick": random.integers(0, 2, rows)})
    table["dose"] = np.where(random.random(rows) < 0.2, np.nan, random.lognormal(2, 1, rows))
    table["ward"] = random.choice([0, 1, 2, 3, 4, np.nan], rows)
    sites = [build_site(n, each.sick, each.dose, each.ward, not_selected=7 * n) for n, each in table.groupby("site")]
    cohort = describe_sites(Schema((DOSE, WARD), SICK, 1), sites, min_cell=min_cell).cohort
    parts = [table, *(each for name in ("sick", "site") for _, each in table.groupby(name))]
    for column, part in enumerate(parts):
        dose = find_cells(cohort, "dose", "mean")[column]
        assert (dose.count, dose.mean, dose.std) == pytest.approx(tuple(part.dose.agg(["count", "mean", "std"])))
        for key, chosen in [
            (("dose", "missing"), part.dose.isna()),
            (("ward", "category", "b"), part.ward == 1),
            (("ward", "category", "(other)"), part.ward == 4),
            (("ward", "missing"), part.ward.isna()),
            (("sick", "category", "yes"), part.sick == 1),
        ]:
            cell = find_cells(cohort, *key)[column]
            assert (cell.count, cell.share) == (chosen.sum(), pytest.approx(chosen.mean()))
    assert [each.count for each in find_cells(cohort, "rows", "rows")] == [len(each) for each in parts]
    assert [each.count for each in find_cells(cohort, "left out: not selected", "rows")] == [21, None, None, 0, 7, 14]


@pytest.mark.slow
def test_linear_programs_over_the_published_table_determine_no_small_count():
    secrets = 0
    for seed in range(40):
        sites = draw_sites(seed)
        found, count = find_determined_counts(describe_sites(Schema((WARD,), SICK, 1), sites).cohort, sites)
        assert found == [], seed
        secrets += count
    assert secrets > 150


def test_a_second_site_withholds_the_same_cells_before_the_server_could_subtract_them():
    wards = [np.repeat([0, 1, 2], counts) for counts in ([2, 20, 40], [20, 30, 40], [30, 30, 30])]
    sites = [build_site(number, alternate(len(each)), each) for number, each in enumerate(wards)]
    cohort = describe_sites(Schema((WARD,), SICK, 1), sites).cohort
    assert [[cell.count for cell in find_cells(cohort, "ward", "category", each)] for each in "abc"] == [
        [52, 26, 26, None, None, 30],
        [80, 40, 40, None, None, 30],
        [110, 55, 55, 40, 40, 30],
    ]


@pytest.mark.parametrize("value", [0.0, -1.0, np.nan])
def test_no_arguments_make_a_site_send_what_its_own_rules_withhold(value):
    site = build_site(0, alternate(70), np.repeat([0, 1, 2], [7, 23, 40]), disclosure=Disclosure(min_cell=10))
    statistic = CohortCells(Layout(Schema((WARD,), SICK, 1)), 1, 1)
    own = statistic.compute(
        site, {name: np.full(shape, value) for name, shape in statistic.argument_shapes.items()}
    ).own
    assert not {7, 23} & set(own["rows"])


def test_means_do_not_reveal_few_people():
    usual, rare = np.arange(60) % 3 == 0, np.arange(60) < 2
    assert list_means(rare, np.zeros(60), usual, usual)[3:] == [None, 0, None, pytest.approx(1 / 3)]
    assert list_means(rare, np.zeros(60), np.zeros(60))[:4] == [None] * 4
    assert list_means(np.r_[np.full(57, 999), 1, 2, 3], np.arange(60), np.arange(60))[3:] == [None, None, 29.5]
    few = np.r_[np.arange(8), np.full(52, np.nan)]
    assert list_means(few, np.full(60, np.nan))[:4] == [None] * 4
    of_one_outcome = (alternate(60) == 1) & (np.arange(60) < 40) | (np.arange(60) == 0)
    assert list_means(of_one_outcome, of_one_outcome)[:3] == [pytest.approx(0.35), None, None]


def test_a_mean_is_rounded_where_it_would_reveal_the_number_of_missing_values():
    ages = 30.0 + np.arange(200) % 47
    some = np.r_[np.nan, ages[1:]]
    means = list_means(some, ages)
    assert means[0] == pytest.approx(np.nanmean([some, ages]), abs=0.1)
    assert means[0] == round(means[0], 1)
    assert means[3] == pytest.approx(np.nanmean(some), abs=0.25)
    assert means[3] == round(means[3], 1)


def test_many_rows_of_few_people_are_a_small_count():
    person = np.r_[np.arange(30) % 2, 2 + np.arange(90) // 2]
    site = build_site(0, alternate(120), np.repeat([0, 1, 2], [30, 40, 50]), person=person)
    cohort = describe_sites(Schema((WARD,), SICK, 1, has_groups=True), [site]).cohort
    assert find_cells(cohort, "people", "rows")[0].count == 47
    assert [find_cells(cohort, "ward", "category", each)[0].count for each in "abc"] == [None, None, 50]


def test_sites_that_are_too_small_for_a_column_still_count_for_all_rows():
    assert list_means(*np.arange(32.0).reshape(4, 8)) == [*map(pytest.approx, (15.5, 15, 16)), None, None, None, None]


def test_the_number_of_missing_values_does_not_cover_a_small_count_because_a_regression_names_it():
    sizes = ((60, 50, 30, 3, 8), (60, 50, 30, 0, 0), (60, 50, 30, 0, 0))
    wards = [np.repeat([0, 1, 2, 3, np.nan], each) for each in sizes]
    sites = [build_site(number, alternate(len(each)), each) for number, each in enumerate(wards)]
    cohort = describe_sites(Schema((WARD,), SICK, 1), sites).cohort
    shown = [[cell.count for cell in find_cells(cohort, "ward", "category", each)] for each in "abcd"]
    for column in (0, 1, 2, 3):  # all rows, both outcomes, and the first site
        assert [each[column] is None for each in shown] == [False, False, True, True]
