"""Adds to a site's records what its data gate knows about them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from quorate.federated.client import Client
from quorate.federated.statistics.records import find_test_rows
from quorate.runs.recipe.recipe import Recipe
from quorate.statistics import Site
from quorate.tasks import Data
from quorate.tasks.columns import normalize_name
from quorate.tasks.columns.conditions import apply_conditions, parse_conditions
from quorate.tasks.columns.counting import own_columns
from quorate.tasks.columns.encoding import Feature, original_values
from quorate.tasks.data_gate import DataRules
from quorate.tasks.people.identities import get_origins, identify_records
from quorate.tasks.people.origins import UNKNOWN
from quorate.tasks.records import Floats, Records
from quorate.tasks.tabular.events import merge_other_classes
from quorate.tasks.tabular.formula_inputs import sort_codes


def make_site_completion(recipe: Recipe, rules: DataRules, clients: Client, shard: Tensor) -> Callable[[Site], Site]:
    """Return the function `Client.complete_site` of a site with rules, given its settled recipe."""
    known = clients.training.task.records
    counts_groups = known is not None and known.schema.has_groups and not rules.person
    has_filter = recipe.task_properties.reads_table and recipe.tables["task"].get("rows")

    @cache
    def read_unfiltered() -> Records:
        table = read_whole_table(recipe, rules.folder)
        if not counts_groups or known is None or known._facts is None:
            return table
        groups = dict(zip(known._facts.origin.tolist(), known._facts.person.tolist(), strict=True))
        origins = get_origins(table)
        return identify_records(table, origins, np.array([groups.get(each, UNKNOWN) for each in origins.tolist()]))

    def complete(site: Site) -> Site:
        site = identify_people(clients, shard, site)
        if counts_groups:
            site = replace(site, train=_count_groups(site.train), test=_count_groups(site.test))
        return replace(site, read_unfiltered=read_unfiltered if has_filter else None)

    return complete


def _count_groups(records: Records) -> Records:
    """Return records in which each of the recipe's groups counts as one person."""
    return identify_records(records, get_origins(records), records.person)


def identify_people(clients: Client, shard: Tensor, site: Site) -> Site:
    """Return a site whose records say which person each row belongs to; rows with a blank person share one id."""
    training = clients.training
    test_data = clients.evaluator.find_test_data(site.number, shard)
    tested, _ = find_test_rows(training, site.number, shard, test_data)
    train = _add_origins(site.train, training.task.train, 0)
    test = _add_origins(site.test, tested, len(training.task.train))
    return replace(site, train=train, test=test)


def _add_origins(records: Records, data: Data, first_id: int) -> Records:
    """Return records with the origins of their samples in `data`; without origins, each sample counts as a person."""
    if data.origins is None:  # with `person`, the data gate has refused such samples
        return identify_records(records, records.position + first_id)
    origins = data.origins[torch.from_numpy(records.position)]
    return identify_records(records, origins.amax(dim=1).numpy())


def request_whole_columns(task: Mapping[str, Any], names: Sequence[str]) -> dict[str, Any]:
    """Return a [task] that reads all rows of the target and the named columns; without names, of all columns."""
    kept = {key: value for key, value in task.items() if key not in ("entry", "formula", "plan", "subgroup")}
    return kept | {"rows": {}, "time": "", "predictors": list(dict.fromkeys(names)) or None}


def read_whole_table(recipe: Recipe, data: Path) -> Records:
    """Return the records of the table without the recipe's filter.

    A number that fails a condition on its own column counts as missing, so that a filter can exclude extreme values.
    """
    task = recipe.tables["task"]
    *predictors, target = (Feature.model_validate(each) for each in task["features"])
    target = merge_other_classes(target, task.get("event"))
    if task.get("formula"):
        predictors = sort_codes(predictors)
    time = [Feature(name=task[role], kind="number") for role in ("time", "entry") if task.get(role)]
    names = [each.name for each in (*predictors, *time)]
    columns, _ = own_columns(request_whole_columns(task, names), recipe.folder, data)
    conditions = parse_conditions(task.get("rows") or {})

    def read(feature: Feature) -> Floats:
        values = original_values(columns[feature.name], feature)
        own = tuple(each for each in conditions if normalize_name(each.column) == normalize_name(feature.name))
        if feature.kind == "category" or not own:
            return values
        return np.where(apply_conditions(columns, own)[0].to_numpy(), values, np.nan)

    outcome = read(target)
    if target.categories:  # the filter may have left out further classes
        outcome = np.where(outcome < len(target.categories), outcome, 0.0)
    rows = np.arange(len(outcome))
    times = read(time[0]) if time else np.full(len(rows), np.nan)
    records = Records(np.column_stack([read(each) for each in predictors]), outcome, times, rows, rows)
    if len(time) > 1:
        records = replace(records, entry=read(time[1]))
    origins = columns[target.name].origins
    return identify_records(records, rows if origins is None else origins.reshape(len(rows), -1).amax(dim=1).numpy())
