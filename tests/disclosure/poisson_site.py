"""A site with rules, and a Poisson regression of its rows."""

import numpy as np

from quorate.core.prng import Rand
from quorate.statistics import Disclosure, Site
from quorate.statistics.inputs.design import RegressionSettings, build_design
from quorate.tasks.records import Records, Schema, Variable

LIMITS = Disclosure(has_rules=True, min_sites=3, min_pair=3, max_leverage=0.95, own_min_cell=5)
COUNTS = Schema((Variable("arm", ("a", "b")),), Variable("visits"), time=Variable("years"))
POISSON = build_design(COUNTS, RegressionSettings(), 3)
AT_ZERO = {"coefficients": np.zeros((1, 3)), "is_wanted": np.ones(1)}


def make_site(size=100):
    rows = np.arange(size)
    records = Records((rows % 2.0)[:, None], np.ones(size), np.ones(size), rows.copy(), rows)
    return Site(0, records, records.select(rows[:0]), Rand(0), LIMITS)
