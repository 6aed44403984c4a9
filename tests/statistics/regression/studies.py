"""Simulated studies of several sites, and their regression within one process."""

from dataclasses import dataclass, field

import numpy as np

from quorate.core.prng import Rand
from quorate.statistics import Site, run_locally
from quorate.statistics.inputs.design import RegressionSettings, build_design
from quorate.statistics.inputs.models import Models
from quorate.statistics.regression.fit import build_statistics, fit_regression
from quorate.statistics.regression.refits import add_robust_sums, build_refit_statistics, needs_robust_errors
from quorate.statistics.regression.summary import summarize_fit
from quorate.tasks.records import Records, Schema, Variable

FAMILIES = ("linear", "logistic", "poisson", "cox")
TRUTH = {"age": 0.03, "year": -0.05, "ward[b]": 0.5, "ward[c]": -0.4}
NO_OTHER_MODELS = Models()


def fit_sites(design, sites, models=NO_OTHER_MODELS):
    fit = run_locally(fit_regression(design, models), build_statistics(design, models), sites)
    return run_locally(add_robust_sums(fit, needs_robust_errors(fit)), build_refit_statistics(design, False), sites)


@dataclass
class Table:
    """The rows of all sites; a column that `categories` names holds indices."""

    family: str
    columns: dict
    y: np.ndarray
    site: np.ndarray
    time: np.ndarray | None = None
    person: np.ndarray | None = None
    categories: dict = field(default_factory=lambda: {"ward": ("a", "b", "c")})

    @property
    def schema(self):
        def describe(name, values):
            if name in self.categories:
                return Variable(name, self.categories[name])
            low, center, high = np.nanquantile(values, [0.25, 0.5, 0.75])
            return Variable(name, center=center, scale=high - low or 1.0)

        is_binary = self.family in ("logistic", "cox")
        return Schema(
            tuple(describe(*each) for each in self.columns.items()),
            Variable("y", ("no", "yes")) if is_binary else describe("y", self.y),
            1 if is_binary else None,
            None if self.time is None else Variable("days"),
            self.person is not None,
        )

    @property
    def sites(self):
        numbers = np.arange(len(self.y))
        time = np.full(len(numbers), np.nan) if self.time is None else self.time
        values = np.column_stack(list(self.columns.values())).astype(float)
        person = numbers if self.person is None else self.person
        records = Records(values, self.y.astype(float), time, person, numbers)
        return [
            Site(each, records.select(self.site == each), records.select(numbers[:0]), Rand(0))
            for each in range(self.site.max() + 1)
        ]

    def design(self, **settings):
        return build_design(self.schema, RegressionSettings(family=self.family, **settings), int(self.site.max()) + 1)

    def fit(self, models=NO_OTHER_MODELS, **settings):
        design = self.design(**settings)
        return fit_sites(design, self.sites, models)

    def regress(self, **settings):
        return summarize_fit(self.fit(**settings), dict(enumerate(("north", "south", "west", "east"))))

    def matrix(self):
        """Return the columns of `TRUTH`."""
        age, year, ward = (self.columns[name] for name in ("age", "year", "ward"))
        return np.column_stack([age, year, ward == 1, ward == 2])

    def by_statsmodels(self, x=None, rows=slice(None), ties="efron", is_robust=True, **options):
        import statsmodels.api as sm

        x, y = (self.matrix() if x is None else x)[rows], self.y[rows]
        if self.family == "cox":
            centered = x - x.mean(axis=0)
            return sm.PHReg(self.time[rows], centered, y, strata=self.site[rows], ties=ties).fit(tol=1e-12, **options)
        x = np.column_stack([np.ones(len(x)), x])
        if self.family == "linear":
            return sm.OLS(y, x).fit(**options)
        if self.family == "logistic":
            return sm.Logit(y, x).fit(disp=False, **options)
        if is_robust and not options:
            options = {"cov_type": "cluster", "cov_kwds": {"groups": np.arange(len(y))}}  # which is HC1
        return sm.GLM(y, x, sm.families.Poisson(), exposure=self.time[rows]).fit(tol=1e-12, **options)


def simulate(family, rows=400, seed=0, repeats=1):
    """Return a study of three sites whose coefficients are `TRUTH`; with `repeats`, a person has so many rows."""
    random = np.random.default_rng(seed)
    person = np.arange(rows) // repeats
    site = person % 3
    columns = {
        "age": random.normal(55, 10, rows)[person] + 3 * site,
        "year": random.integers(2010, 2025, rows).astype(float),
        "ward": random.integers(0, 3, rows).astype(float),
    }
    table = Table(family, columns, np.zeros(rows), site, person=person if repeats > 1 else None)
    eta = (table.matrix() - [55, 2017, 0, 0]) @ list(TRUTH.values()) + random.normal(size=rows)[person] * (repeats > 1)
    if family == "linear":
        table.y = eta + random.normal(size=rows)
    elif family == "logistic":
        table.y = (random.logistic(size=rows) < eta).astype(float)
    elif family == "poisson":
        table.time = random.uniform(0.5, 3, rows)
        table.y = random.poisson(np.exp(eta) * table.time).astype(float)
    else:
        event, end = random.exponential(np.exp(-eta) * (1 + site)), random.exponential(4, rows)
        table.time, table.y = np.ceil(10 * np.minimum(event, end)), (event < end).astype(float)
    return table


def column(regression, name):
    return np.array([getattr(each, name) for each in regression.coefficients if each.estimate is not None])


def notes(regression):
    return {each.term: each.note for each in regression.coefficients if each.estimate is None}


def assert_equal_fits(regression, expected):
    np.testing.assert_allclose(column(regression, "estimate"), expected.params, rtol=1e-7)
    np.testing.assert_allclose(column(regression, "std_error"), expected.bse, rtol=1e-6)
