"""Suppression of small counts in cohort tables, and the error of Kaplan-Meier curves on a grid.

The tables are hard cases: up to five sites of 3 to 200 rows, often with one outcome, or with categories that only one
of them has. Linear programs try to determine each small count from the published table, and from the sums by site and
by category, the flags and the cells that the server reads.

Reading: A study withholds counts below 5. In the first table, linear programs try to derive these counts from
everything that a reader or the server sees, in simulated studies. The third row is a baseline, in which the sites do
not coordinate what they withhold.

A study computes survival curves on a grid of times, and not at each person's own time. The second table shows the error
that this causes.
"""

from __future__ import annotations

import argparse

import numpy as np
from scipy.optimize import linprog

from benchmarks.support.figures import figure, run
from benchmarks.support.simulated_cohorts import (
    SICK,
    WARD,
    describe_sites,
    draw_rows,
    draw_sites,
    estimate,
    find_determined_counts,
)
from quorate.statistics import Site
from quorate.statistics.cohort_counts import CohortSums, Layout
from quorate.statistics.results import Cohort
from quorate.tasks.records import Floats, Schema

SCHEMA = Schema((WARD,), SICK, 1)


def count_determined(counts: Floats, is_sent: Floats, flags: Floats) -> tuple[int, int]:
    """Return how many small counts of sites the server can compute, and how many there are.

    Small counts whose pooled count is small, too, are left out: the server reads that one.

    Args:
        counts: The counts (s, c) of a variable, whose sums by site and by category the server knows.
        is_sent: The counts (s, c) that it receives.
        flags: The flags (s, c) of the first query.
    """
    site, cell = np.indices(counts.shape).reshape(2, -1)
    sums = np.array([site == each for each in set(site)] + [cell == each for each in set(cell)], dtype=float)
    is_known, least = (is_sent | (flags == 0)).ravel(), np.where(flags == 1, 5, 0).ravel()
    bounds = [(n, n) if known else (low, None) for n, known, low in zip(counts.ravel(), is_known, least, strict=True)]
    secret = np.flatnonzero((counts > 0) & (counts < 5) & (counts.sum(axis=0) >= 5))
    solve = [
        linprog(sign * np.eye(counts.size)[each], A_eq=sums, b_eq=sums @ counts.ravel(), bounds=bounds).fun
        for each in secret
        for sign in (1, -1)
    ]
    return int((np.reshape(solve, (-1, 2)).sum(axis=1) > -0.999).sum()), len(secret)


def attack_as_server(cohort: Cohort, sites: list[Site]) -> Floats:
    """Return the results (2, 2) of `count_determined`: for this protocol, and if each site decided alone."""
    layout = Layout(SCHEMA)
    answers = [CohortSums(layout, 5).compute(site, {}) for site in sites]
    counts = np.array([each.summed["rows"][0, layout.parts[1]] for each in answers])
    flags = np.array([each.own["flags"][layout.parts[1]] for each in answers])
    is_sent = np.zeros(counts.shape, dtype=bool)
    for row in (each for each in cohort.rows if each.variable == WARD.name):
        cell = -1 if row.kind == "missing" else WARD.categories.index(row.category)
        is_sent[:, cell] = [each.count is not None for each in row.cells[-len(sites) :]]
    return np.array([count_determined(counts, each, flags) for each in (is_sent, ~np.isnan(flags))])


def measure_suppression(tables: int) -> None:
    """Attack random tables as a reader and as the server."""
    reader, server = np.zeros(2), np.zeros((2, 2))
    for seed in range(tables):
        sites = draw_sites(seed)
        cohort = describe_sites(SCHEMA, sites).cohort
        found, tried = find_determined_counts(cohort, sites)
        reader += len(found), tried
        server += attack_as_server(cohort, sites)
    table = f"withheld counts that can be derived, in {tables} tables"
    rows = {
        "by a reader of the published table": reader,
        "by the server: a site's count, where the total of all sites is 5 or more": server[0],
        "by the server, if each site decided alone what it withholds": server[1],
    }
    for row, (found, tried) in rows.items():
        target, text = 0 if row.startswith("by a reader") else None, f"{found:,.0f} of {tried:,.0f}"
        figure(row, int(found), target, at_least=False, table=table, row=row, text=text)


def measure_curves(studies: int) -> None:
    """Compare curves of continuous times, with the default settings, with the product-limit estimate."""
    for rows in (100, 300, 3000):
        errors, points = [], []
        for seed in range(studies):
            time, died, arm = draw_rows(rows, seed)
            (curve,) = estimate(time, died, arm)
            order = np.argsort(time)
            exact = np.append(1, np.cumprod(1 - died[order] / np.arange(rows, 0, -1)))
            expected = exact[np.searchsorted(time[order], curve.times, "right")]
            errors.append(np.abs([each.value for each in curve.survival] - expected).max())
            points.append(len(curve.times) - 1)
        table = f"a Kaplan-Meier curve's largest distance from the exact one, in {studies} studies"
        for column, value in (
            ("median", np.median(errors)),
            ("worst", max(errors)),
            ("grid points", np.median(points)),
        ):
            figure(f"curves of {rows} rows, {column}", float(value), table=table, row=f"{rows:,} rows", column=column)


def main() -> None:
    """Measure both."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="fewer tables and studies")
    quick = parser.parse_args().quick
    measure_suppression(20 if quick else 200)
    measure_curves(5 if quick else 50)


if __name__ == "__main__":
    run(main)
