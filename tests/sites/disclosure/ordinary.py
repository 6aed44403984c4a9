"""Twenty ordinary analyses of statsmodels' data sets, and their comparison with statsmodels' estimates.

`python -m tests.sites.disclosure.ordinary [NAME ...]` prints how each one ends at three sites with default rules.
"""

import sys
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pandas as pd
import statsmodels.api as sm

from tests.sites.disclosure.federation import Federation, format_recipe

SITES = 3
_TOLERANCE = 1e-4  # in standard errors


@dataclass(frozen=True)
class Analysis:
    """A regression.

    Args:
        data: The name of statsmodels' data set.
        formula: The target and the predictors, as in "y ~ a + b".
        task: Further settings of [task]. A condition of `rows` has a `min` or a `max`.
    """

    data: str
    family: str
    formula: str
    task: dict = field(default_factory=dict)
    study: dict = field(default_factory=dict)

    @property
    def target(self):
        return self.formula.split(" ~ ")[0]

    @property
    def predictors(self):
        return self.formula.split(" ~ ")[1].split(" + ")


ANALYSES = {
    "food": Analysis("engel", "linear", "foodexp ~ income"),
    "credit-cards": Analysis("ccard", "linear", "AVGEXP ~ AGE + INCOME + INCOMESQ + OWNRENT"),
    "firms": Analysis("grunfeld", "linear", "invest ~ value + capital + firm"),
    "murders": Analysis("statecrime", "linear", "murder ~ urban + poverty + hs_grad + single"),
    "referendum": Analysis("scotland", "linear", "YES ~ COUTAX + UNEMPF + MOR + ACT + GDP + AGE + COUTAX_FEMALEUNEMP"),
    "investment": Analysis("macrodata", "linear", "realinv ~ realgdp + realint", {"rows": {"year": {"min": 1970}}}),
    "fertility": Analysis("fertility", "linear", "in_2010 ~ in_1970 + in_1990"),
    "schools": Analysis(
        "star98", "linear", "passed ~ LOWINC + PERASIAN + PERBLACK + PERHISP + AVYRSEXP + PTRATIO", study={"folds": 5}
    ),
    "carbon": Analysis("co2", "linear", "co2 ~ year + month"),
    "grades": Analysis("spector", "logistic", "GRADE ~ GPA + TUCE + PSI"),
    "affairs": Analysis(
        "fair", "logistic", "affair ~ rate_marriage + age + yrs_married + children + religious + educ + occupation"
    ),
    "votes": Analysis("anes96", "logistic", "vote ~ logpopul + selfLR + PID + age + educ + income", study={"folds": 5}),
    "smoking": Analysis("china_smoking", "logistic", "cancer ~ smoking + city"),
    "travel": Analysis("modechoice", "logistic", "choice ~ mode + ttme + gc", {"group": "individual"}),
    "visits": Analysis(
        "randhie", "poisson", "mdvis ~ lncoins + idp + lpi + fmde + physlm + disea + hlthg + hlthf + hlthp"
    ),
    "free-care": Analysis("randhie", "poisson", "mdvis ~ physlm + disea + health", {"rows": {"lncoins": {"max": 0}}}),
    "cancer": Analysis("cancer", "poisson", "cancer ~ log_population", {"time": "population"}),
    "news": Analysis("anes96", "poisson", "TVnews ~ age + income + party"),
    "transplants": Analysis("heart", "cox", "censors ~ age", {"time": "survival"}),
    "strikes": Analysis("strikes", "cox", "ended ~ iprod", {"time": "days"}),
}


def load_table(name):
    """Return one of statsmodels' data sets, with the derived columns that the analyses use."""
    table = getattr(sm.datasets, name).load_pandas().data
    match name:
        case "fertility":
            return table[["1970", "1990", "2010"]].add_prefix("in_").assign(country=table["Country Code"])
        case "star98":
            return table.assign(passed=table.NABOVE / (table.NABOVE + table.NBELOW))
        case "co2":
            return table.assign(year=table.index.year, month=table.index.month_name()).reset_index(drop=True)
        case "fair":
            return table.assign(affair=1 * (table.affairs > 0), occupation=table.occupation.map("class {:g}".format))
        case "anes96":
            return table.assign(party=table.PID.map("party {:g}".format))
        case "china_smoking":
            return _list_smokers(table)
        case "modechoice":
            return table.assign(mode=table["mode"].map({1: "air", 2: "train", 3: "bus", 4: "car"}))
        case "randhie":
            ratings = [table.hlthg == 1, table.hlthf == 1, table.hlthp == 1]
            return table.assign(health=np.select(ratings, ["good", "fair", "poor"], "excellent"))
        case "cancer":
            return table.assign(log_population=np.log(table.population))
        case "strikes":
            return table.assign(days=table.duration.clip(upper=80), ended=1 * (table.duration <= 80))
    return table


def _list_smokers(counts):
    """Return a row for each person of the cities' contingency tables."""
    rows = []
    for (city, cell), count in counts.stack().items():
        _, smoking, _, cancer = cell.split("_")
        rows += [{"city": city, "smoking": smoking, "cancer": int(cancer == "yes")}] * int(count)
    return pd.DataFrame(rows)


def run_analysis(analysis, folder):
    """Deal the rows to new sites at random, and return the study's `Outcome` and its differences from statsmodels."""
    table = load_table(analysis.data)
    unit = np.arange(len(table))
    if "group" in analysis.task:
        unit, _ = pd.factorize(table[analysis.task["group"]])
    site = np.random.default_rng(0).permutation(unit.max() + 1)[unit] % SITES
    federation = Federation(folder, [table[site == each].to_csv(index=False) for each in range(SITES)])
    task = {"target": analysis.target, "predictors": analysis.predictors, **analysis.task}
    program = {"name": "regression", "family": analysis.family}
    outcome = federation.run_with_true_values(format_recipe(task, program, study=analysis.study))
    return outcome, list_differences(outcome, fit_with_statsmodels(analysis, table.assign(site=site)))


def fit_with_statsmodels(analysis, table):
    """Return (estimate, standard error) of the pooled complete rows by (column, category); "" names the intercept."""
    for column, limits in analysis.task.get("rows", {}).items():
        table = table[table[column].between(limits.get("min", -np.inf), limits.get("max", np.inf))]
    table = table.dropna(subset=[analysis.target, *analysis.predictors])
    x = pd.get_dummies(table[analysis.predictors], prefix_sep="=", drop_first=True).astype(float)
    y = table[analysis.target].astype(float)
    time = table.get(analysis.task.get("time"))
    options = {}
    if "group" in analysis.task:
        options = {"cov_type": "cluster", "cov_kwds": {"groups": table[analysis.task["group"]].astype(int)}}
    elif analysis.family == "poisson":
        options = {"cov_type": "cluster", "cov_kwds": {"groups": np.arange(len(table))}}
    if analysis.family != "cox":
        x[""] = 1.0
    match analysis.family:
        case "linear":
            fit = sm.OLS(y, x).fit(**options)
        case "logistic":
            fit = sm.GLM(y, x, sm.families.Binomial()).fit(tol=1e-12, **options)
        case "poisson":
            fit = sm.GLM(y, x, sm.families.Poisson(), exposure=time).fit(tol=1e-10, **options)
        case "cox":
            fit = sm.PHReg(time, x, y, strata=table.site, ties="efron").fit()
    terms = [name.partition("=")[::2] for name in x.columns]
    return dict(zip(terms, zip(fit.params, fit.bse, strict=True), strict=True))


def list_differences(outcome, expected):
    """Return a line for each term whose estimate or standard error is not the expected one."""
    if outcome.state != "finished":
        return [outcome.state]
    coefficients = outcome.study.regression.coefficients
    found = {(each.variable, each.category): (each.estimate, each.std_error) for each in coefficients}
    differences = []
    for term, values in expected.items():
        given = np.array(found.get(term), dtype=float)
        if not np.allclose(given, values, rtol=0, atol=_TOLERANCE * values[1]):
            differences.append(f"{term}: {given} in place of {np.array(values)}")
    return differences


def collect_messages(outcome):
    """Return all that the analyst is told about a study that has stopped, or whose model was changed."""
    if outcome.study is None:
        return outcome.why
    regression = outcome.study.regression
    notes = [each.note for each in regression.coefficients if each.note]
    return " ".join([*outcome.study.notes, *regression.warnings, *notes])


def main(names):
    for name in names or ANALYSES:
        with TemporaryDirectory() as folder:
            outcome, differences = run_analysis(ANALYSES[name], Path(folder))
        print(f"{name}: {differences[0] if differences else 'matches'}. {collect_messages(outcome)}")


if __name__ == "__main__":
    main(sys.argv[1:])
