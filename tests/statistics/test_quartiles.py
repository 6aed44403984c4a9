"""Pooled quartiles are those of NumPy, and need the approval of true values."""

from dataclasses import replace

import numpy as np

from quorate.core.prng import Rand
from quorate.statistics import Site, run_locally
from quorate.statistics.cohort_counts import Layout
from quorate.statistics.disclosure.answers.cohort_rows import RanksView
from quorate.statistics.quartiles import CountsBelow, find_quartiles
from quorate.tasks.records import Records, Schema, Variable

SCHEMA = Schema((Variable("age"), Variable("dose")), Variable("died", ("no", "yes")), event=1)


def make_site():
    rows = np.arange(30)
    values = np.random.default_rng(0).normal(size=(30, 2)).round(2)
    values[[2, 3], 1] = np.nan
    records = Records(values, (rows % 3 == 0).astype(float), np.full(30, np.nan), rows, rows)
    return Site(0, records, records.select(rows[:0]), Rand(0))


def test_quartiles_of_all_rows_and_of_each_class_ignore_missing_values():
    site = make_site()
    layout = Layout(SCHEMA)
    found = run_locally(find_quartiles(layout, (1, 2), 1), [CountsBelow(layout, (1, 2))], [site])
    died = site.train.target == 1
    for index, values in enumerate(site.train.values.T, 1):
        expected = [np.nanquantile(each, [0.25, 0.5, 0.75]) for each in (values, values[~died], values[died])]
        np.testing.assert_allclose(found[index], expected)


def test_quartiles_need_the_approval_of_true_values():
    site = make_site()
    approved = replace(site, disclosure=replace(site.disclosure, _has_true_values=True))
    found = [RanksView(SCHEMA).count_support(each, site.train).needs_approval for each in (site, approved)]
    assert found == [True, False]
