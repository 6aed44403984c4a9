"""Counts the people behind the samples and rows that a training uses, by the data gate's record of their origins."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import polars as pl
import torch
from torch import Tensor

from quorate.federated.client import Client
from quorate.tasks.columns import ByName
from quorate.tasks.columns.encoding import as_text
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.shared import LEAST, SharedColumn
from quorate.tasks.data_gate import DataGate


@dataclass(frozen=True)
class Usage:
    """The amount of data behind a site's messages.

    Args:
        samples: The number of training samples, or of counted rows.
        people: A lower bound of the people behind them.
        samples_per_person: An upper bound on the number of samples of one person.
    """

    samples: int
    people: int
    samples_per_person: int


def measure_usage(data: DataGate, clients: Client, number: int, shard: Tensor) -> Usage:
    """Count the samples and people that a client trains on.

    Args:
        number: The client's number, which decides the samples that it holds out.
        shard: (n,), positions of all its samples.
    """
    train, positions = clients.training.task.train, clients.local(number, 0, shard, {}).shard
    return Usage(len(positions), data.count_people(train, positions), data.count_most_samples(train, shard))


def measure_rows(data: DataGate, columns: ByName[Column], target: str) -> Usage:
    """Count the rows that have a target and the people behind them; the counts before a training run use these rows."""
    known = columns[target].values.is_not_null()
    return Usage(int(known.sum()), _count_people(data, columns[target], known), data.count_most_rows(columns))


def drop_personal_categories(
    data: DataGate, columns: ByName[Column], shared: Sequence[SharedColumn], given: Mapping[str, Sequence[str]]
) -> list[SharedColumn]:
    """Return a description of columns without categories that few people have, even if they have many rows.

    Args:
        given: The categories that the recipe lists, by column; they reveal nothing.
    """
    found = []
    public = ByName(given)
    least = max(LEAST, data.rules.group_size)
    for each in shared:
        if each.categories and not public.has(each.name):
            column = columns[each.name]
            text = as_text(column)
            kept = [name for name in each.categories if _count_people(data, column, text.eq_missing(name)) >= least]
            each = each._keep_categories(kept)
        found.append(each)
    return found


def _count_people(data: DataGate, column: Column, chosen: pl.Series) -> int:
    """Return the number of people in the rows of a column for which a mask is true."""
    origins = None if column.origins is None else column.origins[torch.tensor(chosen.to_numpy())]
    return data.count_people_in_rows({column.name: replace(column, origins=origins)})
