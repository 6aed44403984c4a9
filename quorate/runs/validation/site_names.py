"""The names of sites in results and errors. Those on this machine are named after their files or owners."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from quorate.federated import NoClientsLeft
from quorate.federated.statistics.rounds import StatisticsUnavailable
from quorate.runs.recipe.partitions import divides_by_owner
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks import Task


@contextmanager
def name_sites_in_errors(names: Mapping[int, str]) -> Iterator[None]:
    """Name the sites for whose answers a study has stopped; programs know only their numbers."""

    def add_name(found: re.Match[str]) -> str:
        """Return the matched client number followed by the site's name, if the name is known."""
        number = int(found[1])
        return f"client {number} (`{names[number]}`):" if number in names else found[0]

    try:
        yield
    except (NoClientsLeft, StatisticsUnavailable) as error:
        problem = re.sub(r"\bclient (\d{1,9}):", add_name, error.problem)
        if problem == error.problem:
            raise
        raise type(error)(problem, error.hint) from error


def name_local_sites(recipe: Recipe, task: Task) -> dict[int, str]:
    """Return names by site number, for the sites to which the recipe's partition assigns exactly one data owner."""
    records, keys = task.records, task.train.key
    if records is None or keys is None or task.train.absent or not divides_by_owner(recipe.tables, recipe.folder):
        return {}
    names = name_owners(recipe, task)
    shards = recipe.partition(task.train, recipe.workers, recipe.rand.fold("partition"))
    owners = [keys[shard].unique().tolist() for shard in shards]
    return {site: names[own[0]] for site, own in enumerate(owners) if len(own) == 1 and own[0] in names}


def name_owners(recipe: Recipe, task: Task) -> dict[int, str]:
    """Return a short name for each owner of a table by its key; {} for other tasks."""
    names = {} if task.records is None else dict(task.records.owner_names)
    if recipe.tables["task"].get("owner"):
        return names
    return dict(zip(names, shorten_paths(list(names.values())), strict=True))


def shorten_paths(paths: Sequence[str]) -> list[str]:
    """Strip the parts that all paths share: `north/a.csv` and `west/a.csv` become `north` and `west`."""
    if len(paths) < 2:
        return [Path(each).stem for each in paths]
    parts = [re.split(r"([./\\])", each) for each in paths]
    for end in (-1, 0):
        while min(map(len, parts)) > 1 and len({each[end] for each in parts}) == 1:
            for each in parts:
                del each[end]
    return ["".join(each) or path for each, path in zip(parts, paths, strict=True)]
