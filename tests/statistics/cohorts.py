"""Sites with given rows, for the tests of the cohort's description."""

import numpy as np

from quorate.core.prng import Rand
from quorate.core.settings import StudySettings
from quorate.statistics import Site, run_locally
from quorate.statistics.cohort import build_statistics, describe
from quorate.tasks.records import Records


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
    arguments = schema, StudySettings(**settings), len(sites)
    return run_locally(describe(*arguments), build_statistics(*arguments), sites)


def find_cells(cohort, variable, kind, category=""):
    (row,) = [each for each in cohort.rows if (each.variable, each.kind, each.category) == (variable, kind, category)]
    return row.cells
