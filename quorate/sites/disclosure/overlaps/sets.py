"""The sets of people that a study's answers rest on."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.federated.client import Client
from quorate.federated.fixed_model import find_scored_split
from quorate.federated.statistics.catalog import trains_model
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.disclosure.study_rows import identify_people, request_whole_columns
from quorate.tasks import Data
from quorate.tasks.columns.counting import own_columns
from quorate.tasks.columns.kinds import Column
from quorate.tasks.people.identities import get_origins
from quorate.tasks.people.origins import NOBODY
from quorate.tasks.records import Floats, Integers, Records, Schema, Variable

Role = Literal["counted", "all", "screened", "train", "test", "fold", "cell", "input", "values"]
"""What a set is to its study: the rows of the agreement on columns, all rows, a regression's training rows before its
screening, a part of a split, a category of a regression ("cell") or of a trained model ("input"), or a numeric
column."""
CELLS = ("cell", "input")
VALUES = "values"
"""The scope of numeric columns. Their weights are hashes, so only pairs of them are compared."""

_HASH_PRIME = 65_521


class RowSet(NamedTuple):
    """Rows whose sum the server may learn.

    Args:
        label: A noun phrase for the site's operator, without values of the data.
        origins: The person (n,) of each row.
        scope: Only sets of the same scope are compared; "" for exact sums.
        weights: How often each row (n,) counts; None: once.
    """

    role: Role
    label: str
    origins: Integers
    scope: str = ""
    weights: Integers | None = None


def list_counted(target: Column) -> list[RowSet]:
    """Return the set that the agreement on columns counts: the rows with a target."""
    if target.origins is None:
        return []
    origins = target.origins.amax(dim=1).numpy()
    return [RowSet("counted", "the selected rows", origins[target.values.is_not_null().to_numpy()], "counts")]


def list_unfiltered(recipe: Recipe, data: Path, rows: str) -> list[RowSet]:
    """Return the sets that a study with the filter `rows` would have without it, each in a scope of its own.

    Two studies with one filter are compared by these, too. Otherwise the second would be held only if the one person
    who lacks a value meets the filter, and the server would learn that.
    """
    if not (rows and recipe.task_properties.reads_table):
        return []
    task = recipe.tables["task"]
    names = [each["name"] for each in task.get("features", ())[:-1]] or list(task.get("predictors") or ())
    if names:
        names += [task[role] for role in ("time", "entry") if task.get(role)]
    try:
        columns, target = own_columns(request_whole_columns(task, names), recipe.folder, data)
    except QuorateError:  # such as a user's task without these settings
        return []
    origins = columns[target].origins
    if origins is None:
        return []
    people = origins.amax(dim=1).numpy()
    is_used = np.ones(len(people), dtype=np.bool_)
    if not (trains_model(recipe.program.keywords) or recipe._evaluates_model):
        for column in columns.values():
            if column.kind not in ("text", "key", "ignore") and not column.is_empty:
                is_used &= column.values.is_not_null().to_numpy()
    return [
        RowSet("counted", "the whole table's rows with a target", people, f"counts before {rows}"),
        RowSet("all", "the whole table's usable rows", people[is_used], f"sums before {rows}"),
    ]


def list_study_sets(clients: Client, number: int, shard: Tensor, with_cells: bool) -> list[RowSet]:
    """Return the sets of a loaded task, beginning with all its rows.

    Args:
        with_cells: Whether to include categories. Those of a regression are final only after its screening.
    """
    task = clients.training.task
    if task.records is None or task.train.origins is None or find_scored_split(clients.program):
        return _list_sample_sets(clients, number, shard)
    schema = task.records.schema
    site = identify_people(clients, shard, clients.build_site(number, shard, {}))
    if clients.trains:
        return [*_list_sample_sets(clients, number, shard), *list_cells(site.train, schema, "input")]
    train = _select_complete(site.train, schema)
    test = _select_complete(site.test, schema)
    found = [
        RowSet("all", "the complete rows", np.concatenate([get_origins(train), get_origins(test)])),
        RowSet("screened", "the training rows", get_origins(train)),
        RowSet("test", "the test rows", get_origins(test)),
    ]
    if with_cells:
        found += list_cells(train, schema, "cell")
    return found


def _list_sample_sets(clients: Client, number: int, shard: Tensor) -> list[RowSet]:
    """Return the splits of the samples of a model that is trained by gradients."""
    task = clients.training.task
    trained_on = clients.local(number, 0, shard, {}).shard
    tested = clients.evaluator.find_test_data(number, shard)
    test = find_origins(task.test, None)
    everybody = np.concatenate([find_origins(task.train, shard), test])
    if tested.how == "held out":
        test = find_origins(task.train, tested.positions)
    found = [
        RowSet("all", "the rows", everybody),
        RowSet("train", "the training rows", find_origins(task.train, trained_on)),
        RowSet("test", "the test rows", test),
    ]
    if clients.study.folds and clients.schema is not None:
        folds = clients.fold_rows.assigned[trained_on]
        for fold in range(clients.study.folds):
            found.append(RowSet("fold", f"fold {fold + 1}", find_origins(task.train, trained_on[folds == fold])))
    return found


def find_origins(data: Data, positions: Tensor | None) -> Integers:
    """Return the people behind the samples at `positions`, or behind all; nobody if the task does not name them."""
    if data.absent or data.origins is None:
        return np.empty(0, dtype=np.int64)
    if positions is None:
        positions = torch.arange(len(data))
    origins = data.origins[positions.cpu()]
    return origins[origins != NOBODY].numpy()


def list_fitted_sets(train: Records, schema: Schema, fold: Integers | None) -> list[RowSet]:
    """Return the sets behind a regression's sums, given its screened rows and the fold (n,) of each."""
    people = get_origins(train)
    found = [RowSet("train", "the training rows", people), *list_cells(train, schema, "cell")]
    if fold is not None and len(np.unique(fold)) > 1:
        found += [RowSet("fold", f"fold {each + 1}", people[fold == each]) for each in np.unique(fold)]
    return found


def list_cells(records: Records, schema: Schema, role: Role) -> Iterator[RowSet]:
    """Yield the rows of each category, class and value of a two-valued number, and those that have or lack a value."""
    people = get_origins(records)
    for variable, values in _list_columns(records, schema):
        is_missing = np.isnan(values)
        levels = np.unique(values[~is_missing])
        if variable.categories or len(levels) == 2:
            for level in levels:
                yield RowSet(role, f"a category of `{variable.name}`", people[values == level])
        if is_missing.any():
            yield RowSet(role, f"the rows without `{variable.name}`", people[is_missing])
            yield RowSet(role, f"the rows with `{variable.name}`", people[~is_missing])


def list_numbers(records: Records, schema: Schema) -> list[RowSet]:
    """Return a set for each numeric column with more than two values, whose rows are weighted by a hash of theirs.

    Two such sets differ by one person if a value was corrected, or if two columns are equal for everybody else.
    """
    found = []
    for variable, values in _list_columns(records, schema):
        if variable.categories or len(np.unique(values[~np.isnan(values)])) <= 2:
            continue
        bits = (np.nan_to_num(values).astype(np.float64) + 0.0).view(np.uint64)
        weights = (bits % _HASH_PRIME).astype(np.int64)
        found.append(RowSet("values", f"the values of `{variable.name}`", get_origins(records), VALUES, weights))
    return found


def list_trained_numbers(clients: Client, number: int, shard: Tensor) -> list[RowSet]:
    """Return `list_numbers` of the rows of a table on which a model is trained by gradients; otherwise none."""
    task = clients.training.task
    if not clients.trains or task.records is None or task.train.origins is None:
        return []
    site = identify_people(clients, shard, clients.build_site(number, shard, {}))
    return list_numbers(site.train, task.records.schema)


def list_table_cells(table: Records, schema: Schema, role: Role, rows: str) -> list[list[RowSet]]:
    """Return the categories and the numeric columns of the whole table of a study with the filter `rows`.

    As with `list_unfiltered`, a hold must not tell whether the one person who changes category meets the filter.
    """
    cells = [RowSet("all", "the rows", get_origins(table)), *list_cells(table, schema, role)]
    return [
        [each._replace(label=f"{each.label} (whole table)", scope=f"{kind} before {rows}") for each in group]
        for kind, group in (("cells", cells), (VALUES, list_numbers(table, schema)))
    ]


def _list_columns(records: Records, schema: Schema) -> Iterator[tuple[Variable, Floats]]:
    """Yield the predictors, the target and the time, each with its values (n,)."""
    yield from zip(schema.predictors, records.values.T, strict=True)
    yield schema.target, records.target
    if schema.time is not None:
        yield schema.time, records.time
    if schema.entry is not None:
        yield schema.entry, records.entry


def _select_complete(records: Records, schema: Schema) -> Records:
    """Return the rows without a missing value."""
    return records.select(~np.any([np.isnan(values) for _, values in _list_columns(records, schema)], axis=0))
