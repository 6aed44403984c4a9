"""Small studies of three sites in one process, their summaries, and the results of their pooled rows."""

import functools
import re
import warnings
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np
import pandas as pd
import pytest
import tomli_w

import quorate
from quorate.core.errors import QuorateError, QuorateWarning, RecipeError
from quorate.runs import run_folder
from quorate.runs.run import resume
from quorate.runs.workload import workload_for_run
from quorate.statistics.results import Study, read_study
from quorate.tasks.data_gate import gate
from tests.conformance.studies.ways import list_tables, write_sites
from tests.sites.disclosure import shortcuts
from tests.sites.disclosure.federation import FILE, Federation

_RESULTS = {}
_PARSED = {}


def draw_patients(count, seed=0):
    """Return a table of three sites with one row for each patient."""
    draw = np.random.default_rng(seed)
    rows = pd.DataFrame({"site": np.arange(count) % 3, "key": [f"p{each}" for each in range(count)]})
    rows["age"] = draw.integers(40, 80, count)
    rows["dose"] = draw.uniform(1, 9, count).round(1)
    rows["sex"] = draw.choice(["f", "m"], count)
    rows["ward"] = draw.choice(["a", "b", "c"], count)
    risk = 0.03 * (rows.age - 60)
    rows["cost"] = (10 + risk + draw.uniform(-2, 2, count)).round(1)
    rows["sick"] = (draw.logistic(size=count) < risk).astype(int)
    rows["calls"] = draw.poisson(np.exp(1 + risk))
    rows["visits"] = draw.poisson(np.exp(1 + risk) * draw.uniform(0.1, 2, count))
    rows["days"] = np.ceil(draw.uniform(0, 100, count))
    return rows


ROWS = draw_patients(240)
MANY_ROWS = draw_patients(900)
TRAINING = {"program": {"name": "federated", "rounds": 1}, "optimizer": {"name": "sgd", "lr": 0.1}}
"""The changes that turn a regression into a training by gradients."""


def overwrite(rows, where, **values):
    """Return a copy of a table with other values in some rows, given as a mask or as their numbers."""
    rows = rows.copy()
    for name, value in values.items():
        is_chosen = rows.index.isin(rows.index[where])
        rows[name] = rows[name].where(~is_chosen, value) if name in rows else np.where(is_chosen, value, None)
    return rows


class Result(NamedTuple):
    """What a study prints as its summary or as its refusal, and its results if it has finished."""

    text: str
    study: Study | None


@dataclass(frozen=True, eq=False)
class Trial:
    """A recipe with the sites' rows.

    Args:
        rules: The sites' rules that differ from the defaults; None for a simulation. Operators approve what they are
            asked.
        site_file: The text of all sites' `site.toml`, or that of each one in a simulation.
        limits: Constants of the package with smaller values, so that small tables reach them.
        fault: A function that imitates old or failing sites, given a `pytest.MonkeyPatch`.
        resumes: Whether a simulation that the fault has stopped is resumed without it.
        test_rows: The rows of all sites' `test.csv` in a simulation.
    """

    recipe: dict
    rows: pd.DataFrame = field(default_factory=lambda: ROWS)
    rules: dict | None = None
    site_file: str | tuple = ""
    limits: dict = field(default_factory=dict)
    fault: Callable | None = None
    resumes: bool = False
    test_rows: pd.DataFrame | None = None

    def change(self, **changes):
        """Return a trial with other fields, or with other keys in sections of its recipe; None removes a key."""
        own = {name: changes.pop(name) for name in vars(self) if name in changes}
        recipe = dict(self.recipe)
        for section, keys in changes.items():
            merged = recipe.get(section, {}) | keys
            recipe[section] = {key: value for key, value in merged.items() if value is not None}
        return replace(self, recipe=recipe, **own)

    def plan(self, **plan):
        """Return the trial within a plan that has its outcome and its terms."""
        outcome, terms = self.recipe["task"]["formula"].split(" ~ ")
        return self.change(plan={"name": "Trial", "outcomes": [outcome], "terms": terms} | plan)

    def fit(self, formula):
        """Return the trial with another formula, also in its plan."""
        changed = self.change(task={"formula": formula})
        return changed.plan() if "plan" in self.recipe else changed

    def run(self, folder, is_whole=False):
        """Run the study in an empty folder, unless an equal one has been run.

        Args:
            is_whole: Whether a regression also checks the data and validates its model, on which no other result rests.
        """
        tables = [each.to_csv() for each in (self._select_columns(), self.test_rows) if each is not None]
        key = repr((self.recipe, self.rules, self.site_file, self.limits, self.fault, self.resumes, tables, is_whole))
        if key not in _RESULTS:
            _RESULTS[key] = self._run(folder, is_whole)
        return _RESULTS[key]

    def _select_columns(self):
        """Return the columns that are named somewhere, since reading takes much of the time."""
        words = {"site", "age", *re.findall(r"\w+", repr((self.recipe, self.rules, self.site_file)))}
        return self.rows[[name for name in self.rows if name in words or name not in ROWS]]

    def _run(self, folder, is_whole):
        with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings():
            warnings.simplefilter("ignore", QuorateWarning)
            patch.setattr("quorate.runs.run_folder.write_report", lambda *paths: None)
            patch.setattr(gate, "resolve_path", functools.cache(gate.resolve_path))  # there are no links
            if not is_whole:
                patch.setattr("quorate.programs.regression.check_data", _find_nothing)
                patch.setattr("quorate.programs.regression.list_schemes", lambda *arguments, **named: [])
            for name, value in self.limits.items():
                patch.setattr(name, value)
            if self.rules is None:
                shortcuts.skip_slow_work(patch)
                shortcuts.cache_parsing(patch, _PARSED)
            with pytest.MonkeyPatch.context() as faulty:
                if self.fault is not None:
                    self.fault(faulty)
                where, refusal = self._simulate(folder) if self.rules is None else self._offer(folder)
            if self.resumes:
                assert refusal
                where, refusal = folder / "run", ""
                resume(where, data=folder)
        if refusal:
            return Result(refusal, None)
        facts = run_folder.read(where)
        lines = workload_for_run(facts)._summarize(where, facts, 5)
        study = read_study(where) or Study(sites={}, target="")  # a training with noise has none
        return Result("\n".join(each for each in lines if each.startswith("warning: ")), study)

    def _complete(self, file):
        recipe = self.change(**{"plan" if "plan" in self.recipe else "task": {"file": file}}).recipe
        return recipe | {"workers": int(self.rows.site.nunique())}

    def _simulate(self, folder):
        write_sites(folder, self._select_columns())
        for number, site in enumerate(sorted(folder.glob("site-*"))):
            text = self.site_file if isinstance(self.site_file, str) else self.site_file[number]
            if text:
                (site / "site.toml").write_text(text)
            if self.test_rows is not None:
                (site / "test.csv").write_text(list_tables(self.test_rows[self._select_columns().columns])[number])
        try:
            quorate.run(self._complete(f"site-*/{FILE}"), data=folder, out=folder / "run")
        except QuorateError as error:
            return None, str(error)
        return folder / "run", ""

    def _offer(self, folder):
        tables = list_tables(self._select_columns())
        federation = Federation(folder, tables, site_file=self.site_file, **self.rules)
        federation._parsed = _PARSED
        text = tomli_w.dumps({"privacy": {"secure_aggregation": True}} | self._complete(FILE))
        outcome = federation.run(text)
        if outcome.state == "asked" or "need true values" in outcome.why:
            for place in federation.places:
                with suppress(RecipeError):  # this site has not asked
                    place.site.decide(outcome.id, False, who="operator")
            outcome = federation.run(text)
        return outcome.folder, "" if outcome.state == "finished" else outcome.why or outcome.state


def _find_nothing(schema, min_cell, keeps_results):
    yield from ()
    return []


def regress(formula, **changes):
    """Return the trial of a regression; `changes` are those of `Trial.change`."""
    return Trial({"task": {"name": "table", "formula": formula}, "program": {"name": "regression"}}).change(**changes)


def select_rows(trial):
    """Return the pooled rows that meet a trial's criteria."""
    rows = trial.rows
    for name, criterion in trial.recipe.get("plan", trial.recipe["task"]).get("rows", {}).items():
        if isinstance(criterion, list):
            rows = rows[rows[name].isin(criterion)]
        else:
            rows = rows[rows[name].between(criterion.get("min", -np.inf), criterion.get("max", np.inf))]
            rows = rows[rows[name] > criterion.get("above", -np.inf)]
    return rows


def fit_pooled(formula, family, rows, is_robust=False):
    """Return the estimate of `age` and its standard error by statsmodels."""
    import statsmodels.api as sm
    import statsmodels.formula.api as smf

    outcome, terms = formula.replace("log(", "np.log(").split(" ~ ")
    offset = re.search(r" \+ offset\((.*)\)$", terms)
    options = {}
    if offset:
        terms = terms[: offset.start()]
        options["offset"] = eval(offset[1], {"np": np}, dict(rows.items()))
    is_robust |= family == "poisson"
    robust = {"cov_type": "cluster", "cov_kwds": {"groups": pd.factorize(rows.key)[0]}} if is_robust else {}
    if family == "cox":
        *entry, time, event = outcome.removeprefix("Surv(").removesuffix(")").split(", ")
        if entry:
            options["entry"] = rows[entry[0]].to_numpy() + 1e-6  # a row is at risk after its entry
        strata = rows.site.to_numpy()
        model = smf.phreg(f"{time} ~ {terms}", rows, rows[event].to_numpy(), strata=strata, ties="efron", **options)
        fitted = model.fit()
    elif family == "linear":
        model = smf.ols(f"{outcome} ~ {terms}", rows)
        fitted = model.fit(**robust)
    else:
        kind = sm.families.Poisson() if family == "poisson" else sm.families.Binomial()
        model = smf.glm(f"{outcome} ~ {terms}", rows, family=kind, **options)
        fitted = model.fit(tol=1e-12, **robust)
    place = model.exog_names.index("age")
    return np.asarray(fitted.params)[place], np.asarray(fitted.bse)[place]


class Remedy(NamedTuple):
    """A remedy in one situation.

    Args:
        source: The end of its file's name, a colon, and words of its clause in that file; `$` is the clause's end.
        before: A trial that prints it.
        after: That trial, changed as the remedy says; or a function that makes it from `before` and its text.
        goal: What `after` must give, and `before` does not.
        says: Words that `before` must also print, such as the section that `after` changes.
    """

    source: str
    before: Trial
    after: Trial | Callable
    goal: Callable
    says: str = ""
