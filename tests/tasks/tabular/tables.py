"""Generated tables of patients, and tasks that are loaded from them by recipes."""

import numpy as np
import polars as pl

from quorate.core.log import Problem
from quorate.runs.recipe.recipe import resolve
from quorate.tasks.columns import ByName
from quorate.tasks.columns.encoding import inputs
from quorate.tasks.columns.kinds import Column


def draw_patients(rows=100, seed=0, visits=1):
    """Return patients of whom a fifth is sick. `mark` is different in each row, and tells the rows apart."""
    random, people = np.random.default_rng(seed), rows // visits
    return pl.DataFrame(
        {
            "patient": np.repeat([f"P{seed}{each:03}" for each in range(people)], visits),
            "mark": 1000.0 * seed + random.permutation(rows) + 0.1,
            "age": random.integers(20, 90, rows),
            "ward": random.choice(["east", "west", "north"], rows),
            "sick": np.repeat(random.permutation(["no", "no", "no", "no", "yes"] * (people // 5)), visits),
        }
    )


def build_recipe(folder, more=None, **settings):
    whole = {
        "workers": 1,
        "task": {"name": "table", "file": "t.csv", "target": "sick", **settings},
        "program": {"name": "synchronous_sgd", "steps": 1},
        "optimizer": {"name": "sgd", "lr": 0.1},
    }
    return resolve(whole | (more or {}), "study", folder)


def load(folder, frame=None, more=None, **settings):
    """Write a table as `t.csv`, and return the task of a recipe with some settings of [task] and further tables."""
    if frame is not None:
        frame.write_csv(folder / "t.csv")
    return build_recipe(folder, more, **settings).task(folder)


def list_marks(records):
    return records.values[:, 0].tolist()


def list_warnings(task):
    return [note for note in task.notes if isinstance(note, Problem)]


def draw_trips(rows=400):
    """Return trips at times around 1970, whose fare is linear in a skewed distance."""
    random = np.random.default_rng(0)
    times = random.integers(-500_000, 500_000, rows).astype("datetime64[m]").astype(str)
    miles = random.lognormal(size=rows).round(2)
    return pl.DataFrame({"start": times, "miles": miles, "fare": 3 * miles + random.normal(size=rows)})


def encode(feature, values):
    """Return the inputs (n, width) of numbers or days, in which NaN is a missing value."""
    column = Column(feature.name, feature.kind, pl.Series(np.asarray(values, dtype=float), nan_to_null=True))
    return inputs(ByName({feature.name: column}), [feature]).double().numpy()
