"""Made-up rows as a study reads them: selected by its criteria, and encoded as records."""

import operator
import re

import numpy as np

from quorate.core.errors import RecipeError
from quorate.tasks.columns.conditions import parse_conditions
from quorate.tasks.formula.parsing import parse_formula
from quorate.tasks.records import Records
from tests.sites.disclosure.population import SCALES

_BOUNDS = {"min": operator.ge, "max": operator.le, "above": operator.gt, "below": operator.lt}


def complete_task(study):
    """Return a study's [task] with the columns of its formula, and with all conditions of its plan in `rows`."""
    task = {"target": "", "predictors": [], "rows": {}} | study["task"]
    if "formula" in task:
        try:
            formula = parse_formula(task["formula"])
        except RecipeError:
            return task
        task["target"] = formula.outcome.expression.columns[0]
        task["predictors"] = formula.columns
        if formula.entry:
            task["entry"] = formula.entry
    if "plan" in study:
        task["rows"] = dict(study["plan"].get("rows", {}))
        if "bmi" in str(study["plan"]["terms"]):  # the only column with missing values
            task["rows"].setdefault("bmi", {"missing": False})
        for name, value in task.get("subgroup", {}).items():
            threshold = re.fullmatch(r"I\((\w+) >= (.+)\)", name)
            if threshold:
                task["rows"][threshold[1]] = {"min" if value else "below": float(threshold[2])}
            else:
                task["rows"][name] = value
    return task


def to_columns(rows):
    """Return an array for each column of some rows; a missing number is NaN."""
    return {name: np.array([row[name] for row in rows], dtype=float if name in SCALES else object) for name in rows[0]}


def find_selected(task, columns):
    """Return which rows meet a task's conditions."""
    is_selected = np.ones(len(columns["age"]), dtype=bool)
    for condition in parse_conditions(task["rows"]):
        values = columns[condition.column]
        is_missing = values != values
        if condition.test == "missing":
            is_selected &= is_missing == condition.values[0]
        elif condition.test in _BOUNDS:
            is_selected &= _BOUNDS[condition.test](values, condition.values[0])
        else:
            is_listed = np.array([each in condition.values for each in values.tolist()])
            is_selected &= ~is_missing & (is_listed == (condition.test == "in"))
    return is_selected


def build_records(schema, columns):
    """Return the records of all rows."""
    numbers = np.arange(len(columns["age"]))

    def encode(variable):
        if variable is None:
            return np.full(len(numbers), np.nan)
        values = columns[variable.name]
        if not variable.categories and values.dtype == float:
            return values
        levels = {name: level for level, name in enumerate(variable.categories)}
        names = [f"{each:g}" if isinstance(each, float) else each for each in values.tolist()]
        return np.array([levels.get(name, len(levels)) for name in names], dtype=float)

    values = np.column_stack([encode(each) for each in schema.predictors])
    target = encode(schema.target)
    if schema.target.categories:
        target[target == len(schema.target.categories)] = 0
    return Records(values, target, encode(schema.time), numbers, numbers, entry=encode(schema.entry))
