"""Random studies, and their results by statsmodels on the pooled rows."""

import re
from dataclasses import dataclass

import numpy as np
import pandas as pd
import patsy
import statsmodels.api as sm
from scipy.stats import norm
from statsmodels.duration.survfunc import survdiff

FAMILIES = ("linear", "logistic", "poisson", "cox")
AGES = (
    "age",
    "age + I(age ** 2)",
    "I(age / 10)",
    "rcs(age, knots=[45, 55, 65, 75])",
    "bs(age, knots=[55, 65], degree=2, lower_bound=18, upper_bound=100)",
    "bs(age, knots=[60], lower_bound=18, upper_bound=100)",
)
LABS = ("creatinine", "log(creatinine)", "sqrt(creatinine) * smoker", "log2(creatinine + 1) + smoker")
GROUPS = ("arm + sex", "arm * sex", "arm * C(stage)", "(arm + sex + weight) ** 2", "arm + arm:weight + C(stage)")


def rcs(x, knots):
    """Equation 2.25 of Harrell's "Regression modeling strategies", with the scale of his package rms."""
    t = np.array(knots, dtype=float)
    cubes = np.maximum(np.asarray(x)[:, None] - t, 0) ** 3
    tails = (cubes[:, [-1]] * (t[-2] - t[:-2]) - cubes[:, [-2]] * (t[-1] - t[:-2])) / (t[-1] - t[-2])
    return np.column_stack([x, (cubes[:, :-2] + tails) / (t[-1] - t[0]) ** 2])


FUNCTIONS = patsy.EvalEnvironment([{"rcs": rcs, "log": np.log, "log2": np.log2, "sqrt": np.sqrt}])


def make_rows(seed, family, sizes, repeats=1, has_entry=False, missing=0.0):
    """Return the rows of sites with these numbers of people, whose ages and risks differ a little."""
    random = np.random.default_rng(seed)
    patient = np.repeat(np.arange(sum(sizes)), repeats)
    site = np.repeat(np.arange(len(sizes)), sizes)[patient]
    n = len(patient)
    rows = pd.DataFrame(
        {
            "site": site,
            "patient": patient,
            "age": (random.normal(58, 11, n)[patient] + 1.5 * site).clip(20, 98).round(),
            "weight": random.normal(78, 13, n).round(1),
            "creatinine": random.lognormal(0, 0.4, n).round(2),
            "smoker": (random.random(n) < 0.35) * 1,
            "stage": random.choice([2, 3, 10], n),
            "arm": random.choice(["control", "drug"], n),
            "sex": random.choice(["female", "male"], n)[patient],
            "years": random.uniform(0.5, 3, n).round(2),
        }
    )
    eta = 0.03 * (rows.age - 60) + 0.5 * np.log(rows.creatinine) - 0.4 * (rows.arm == "drug") + 0.05 * site
    eta += 0.4 * random.normal(size=n)[patient] * (repeats > 1)
    if family == "linear":
        rows["y"] = np.exp(3 + 0.2 * (eta + random.normal(size=n))).round(2)
    elif family == "logistic":
        rows["y"] = (random.logistic(size=n) < eta) * 1
    elif family == "poisson":
        rows["y"] = random.poisson(np.exp(eta) * rows.years)
    else:
        event, end = random.exponential(400 * np.exp(-eta)), random.uniform(200, 900, n)
        rows["y"] = (event < end) * 1
        rows["stop"] = length = np.ceil(np.minimum(event, end))
        if has_entry:
            rows["stop"] = rows.groupby("patient").stop.cumsum() + random.integers(0, 150, n)[patient]
            rows["start"] = rows.stop - length
    for name in ("creatinine", "sex"):
        rows[name] = rows[name].mask(random.random(n) < missing)
    return rows


@dataclass
class Generated:
    """A study. `left` and `right` are the sides of its formula, without the offset."""

    rows: pd.DataFrame
    family: str
    left: str
    right: str
    has_offset: bool = False
    is_clustered: bool = False
    ties: str = "efron"

    def build_recipe(self, **study):
        offset = " + offset(log(years))" if self.has_offset else ""
        task = {"formula": f"{self.left} ~ {self.right}{offset}", **({"group": "patient"} if self.is_clustered else {})}
        if self.family == "cox":
            study["curves_by"] = "arm"
        program = {"family": self.family, "ties": self.ties}
        if self.is_clustered or self.family == "poisson":  # the sandwich estimator of statsmodels has no correction
            program["small_sample_correction"] = False
        if self.is_clustered and self.left.startswith("Surv(stop"):
            program["from_time_zero"] = True
        return {"task": task, "program": program, "study": study}

    def build_matrix(self):
        return patsy.dmatrix(self.right, self.rows, FUNCTIONS, return_type="dataframe")

    def fit(self):
        """Return a table of the terms by Quorate's names, and the p-values of the Wald tests of whole terms."""
        x = self.build_matrix()
        rows = self.rows.loc[x.index]
        offset = np.log(rows.years.to_numpy()) * self.has_offset
        is_robust = self.is_clustered or self.family == "poisson"
        options = {"cov_type": "cluster", "cov_kwds": {"groups": rows.patient}} if is_robust else {}
        scales = x.std().where(x.std() > 0, 1.0)
        x = x / scales
        if self.family == "cox":
            x = x.drop(columns="Intercept")
            result = self._fit_cox(x - x.mean(), rows, offset)
        elif self.family == "linear":
            result = sm.OLS((rows.y if self.left == "y" else np.log(rows.y)) - offset, x).fit(**options)
        else:
            family = sm.families.Binomial() if self.family == "logistic" else sm.families.Poisson()
            result = sm.GLM(rows.y, x, family, offset=offset).fit(tol=1e-13, **options)
        names = [rename(each) for each in x.columns]
        scales = scales[x.columns].to_numpy()
        estimates = np.asarray(result.params)
        errors = np.sqrt(np.diag(result.cov_params()))
        p_values = 2 * norm.sf(np.abs(estimates / errors)) if self.family == "cox" else np.asarray(result.pvalues)
        table = pd.DataFrame({"estimate": estimates / scales, "std_error": errors / scales, "p_value": p_values}, names)
        terms = np.array([re.sub(r"\[\w+\]", "", each) for each in names])
        wide = {term: np.eye(len(terms))[terms == term] for term in terms if (terms == term).sum() > 1}
        return table, {term: float(result.wald_test(each, scalar=True).pvalue) for term, each in wide.items()}

    def _fit_cox(self, x, rows, offset):
        entry = _shift_entry(rows)
        model = sm.PHReg(rows.stop, x, rows.y, entry, rows.site.to_numpy(), offset, ties=self.ties)
        result = model.fit(tol=1e-12)
        if self.is_clustered:
            scores = pd.DataFrame(_compute_scores(x.to_numpy(), rows, offset, result.params, self.ties))
            influence = scores.groupby(rows.patient.to_numpy()).sum().to_numpy() @ result.cov_params()
            result.normalized_cov_params = influence.T @ influence
        return result

    def compute_log_rank(self):
        rows = self.rows
        if self.is_clustered and rows.patient.duplicated().any():
            scores = _compute_scores((rows[["arm"]] == "drug").to_numpy(float), rows, 0, np.zeros(1), "breslow")
            sums = pd.Series(scores[:, 0], rows.index).groupby([rows.site, rows.patient]).sum()
            people = sums.groupby("site").transform("size")
            return sums.sum() ** 2 / (sums**2 * people / (people - 1)).sum()
        if "start" not in rows:
            return survdiff(rows.stop, rows.y, rows.arm, strata=rows.site)[0]
        # `survdiff` fails with both strata and entry times.
        excess = variance = 0
        for (site, time), dead in rows[rows.y == 1].groupby(["site", "stop"]).arm:
            at_risk = (rows.site.values == site) & (rows.start.values < time) & (rows.stop.values >= time)
            count, share = at_risk.sum(), (rows.arm.values == "drug")[at_risk].mean()
            excess += (dead == "drug").sum() - len(dead) * share
            variance += len(dead) * share * (1 - share) * (count - len(dead)) / max(count - 1, 1)
        return excess**2 / variance


def _shift_entry(rows):
    """statsmodels has a row at risk at its entry time, R only afterwards."""
    return rows.start.to_numpy() + 0.5 if "start" in rows else None


def _compute_scores(x, rows, offset, coefficients, ties):
    """Score residuals by their definition. Those of statsmodels ignore Efron's method, and differ from R's."""
    risk = np.exp(x @ coefficients + offset)
    site, stop, y = (rows[name].to_numpy() for name in ("site", "stop", "y"))
    start = rows.start.to_numpy() if "start" in rows else -1
    scores = np.zeros_like(x)
    for stratum, time in set(zip(site[y == 1], stop[y == 1], strict=True)):
        at_risk = (site == stratum) & (start < time) & (stop >= time)
        dies = at_risk & (stop == time) & (y == 1)
        for step in range(dies.sum()):
            weights = risk * (at_risk - dies * step / dies.sum() * (ties == "efron"))
            weights /= weights.sum()
            scores += (dies / dies.sum() - weights)[:, None] * (x - weights @ x)
    return scores


def rename(name):
    """Return Quorate's name of a column of patsy."""
    name = re.sub(r"(rcs|bs)\(age.*\)\[(\d)\]", lambda found: f"{found[1]}(age)[{int(found[2]) + 1}]", name)
    return name.replace("C(stage)", "stage").replace("[T.", "[").replace("Intercept", "(intercept)")


def generate(seed, sizes=None):
    """Return a study whose family is given by the seed, and everything else by chance."""
    random = np.random.default_rng([seed, 1])
    family = FAMILIES[seed % 4]
    is_clustered, has_entry, has_offset, is_other = map(bool, random.random(4) < [0.4, 0.6, 0.25, 0.4])
    drawn = random.integers(80, 250, random.integers(1, 6))
    rows = make_rows(seed, family, sizes or drawn, 1 + is_clustered, has_entry, random.choice([0, 0.05]))
    left = "log(y)" if family == "linear" and is_other else "y"
    if family == "cox":
        left = "Surv(start, stop, y)" if has_entry else "Surv(stop, y)"
    right = " + ".join(random.choice(each) for each in (AGES, LABS, GROUPS))
    ties = "breslow" if family == "cox" and is_other else "efron"
    return Generated(rows, family, left, right, has_offset or family == "poisson", is_clustered, ties)
