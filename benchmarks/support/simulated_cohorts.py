"""Simulated sites for the cohort's table and its curves, and a reader who tries to compute withheld counts."""

import numpy as np

from quorate.core.prng import Rand
from quorate.core.settings import StudySettings
from quorate.statistics import Site, run_locally
from quorate.statistics.cohort import build_statistics, describe
from quorate.tasks.records import Records, Schema, Variable

SICK, WARD = Variable("sick", ("no", "yes")), Variable("ward", tuple("abcd"))
TRIAL = Schema((Variable("arm", ("a", "b")), Variable("age")), Variable("died", ("no", "yes")), 1, Variable("days"))


def build_site(number, target, *columns, time=None, person=None, **more):
    """Return a site that holds out every fourth row."""
    rows = np.arange(len(target))
    records = Records(
        np.array(columns, dtype=float).reshape(len(columns), len(rows)).T,
        np.asarray(target, dtype=float),
        np.full(len(rows), np.nan) if time is None else np.asarray(time, dtype=float),
        rows if person is None else np.asarray(person),
        rows,
    )
    return Site(number, records.select(rows % 4 > 0), records.select(rows % 4 == 0), Rand(0), **more)


def describe_sites(schema, sites, **settings):
    """Return the description of sites with some settings of [study]."""
    arguments = schema, StudySettings(**settings), len(sites)
    return run_locally(describe(*arguments), build_statistics(*arguments), sites)


def find_determined_counts(cohort, sites):
    """Return the small counts that linear programs over the published cells determine, and how many were tried."""
    from scipy.optimize import linprog

    truth = np.zeros((len(sites), 2, 5))
    for each in sites:
        for rows in (each.train, each.test):
            np.add.at(
                truth[each.number], (rows.target.astype(int), np.nan_to_num(rows.values[:, 0], nan=4).astype(int)), 1
            )
    (site, sick, ward), truth = np.indices(truth.shape).reshape(3, -1), truth.ravel()
    names = {"no": sick == 0, "yes": sick == 1, None: sick >= 0, **{name: ward == i for i, name in enumerate("abcd")}}
    known, secret = [np.zeros(len(site)) if cohort.rows[-1].kind == "missing" else ward == 4], []
    for row in cohort.rows:
        in_row = ward == 4 if row.kind == "missing" else names[row.category or None]
        for column, cell in zip(cohort.columns, row.cells, strict=True):
            chosen = in_row & (names[column.outcome] if column.site is None else site == column.site)
            is_small = 0 < truth[chosen].sum() < 5
            if cell.count is None:
                assert cell.share is None
                secret += [chosen] * int(is_small)
            else:
                assert (cell.count, is_small) == (truth[chosen].sum(), False)
                known.append(chosen)
    equations, solutions = np.array(known, dtype=float), [truth]

    def is_determined(chosen):
        return all(abs(each[chosen].sum() - truth[chosen].sum()) < 0.999 for each in solutions)

    for chosen in secret:
        for sign in (1.0, -1.0):
            if is_determined(chosen):
                solutions.append(linprog(sign * chosen, A_eq=equations, b_eq=equations @ truth, bounds=(0, 1e4)).x)
    return [truth[each].sum() for each in secret if is_determined(each)], len(secret)


def draw_sites(seed):
    """Return up to five sites, often with few rows, one outcome, or wards that depend on site and outcome."""
    random, sites = np.random.default_rng(seed), []
    common = random.dirichlet(np.full(5, 0.6), 2)
    for number in range(random.integers(1, 6)):
        rows = random.choice([3, 12, 30, 80, 200], p=[0.05, 0.15, 0.3, 0.3, 0.2])
        sick = random.random(rows) < random.choice([0, 0.05, 0.5, 0.5, 1])
        shares = common if seed % 2 else random.dirichlet(np.full(5, 0.4), 2)
        ward = np.where(sick, *(random.choice([0, 1, 2, 3, np.nan], len(sick), p=each) for each in shares))
        sites.append(build_site(number, sick, ward))
    return sites


def draw_rows(rows, seed=0):
    """Return the times, the events and the arms of a trial that ends at time 48."""
    random = np.random.default_rng(seed)
    arm = random.integers(0, 2, rows)
    death, end = random.exponential(20 + 15 * arm), np.minimum(random.exponential(50, rows), 48)
    return np.minimum(death, end), death <= end, arm


def estimate(time, died, arm, **settings):
    """Return the curves of a trial at three sites."""
    sites = [build_site(n, died[n::3], arm[n::3], arm[n::3] * 0, time=time[n::3]) for n in range(3)]
    return describe_sites(TRIAL, sites, **settings).survival
