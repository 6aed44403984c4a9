"""What a site's rules mean for the statistics of a study; `exit_gate.SiteGate` applies them to each answer."""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from quorate.core.files import sync_folder, write_atomically
from quorate.federated.client import Client
from quorate.federated.fixed_model import find_scored_split
from quorate.federated.statistics.records import count_terms, find_test_rows
from quorate.sites.disclosure import violations
from quorate.sites.home.rules import RuleBroken, Rules
from quorate.statistics import Statistic

ROWS_PER_TERM = 3
"""The default of the rule `people_per_term`, as in DataSHIELD."""


@dataclass(frozen=True)
class PeopleBound:
    """A lower bound on the number of people in any subset of a site's records, given its number of groups.

    Statistics count the recipe's groups, or else rows. Several of these may be one person by the site's `person`.

    Args:
        groups: The largest number of groups that 0, 1, 2, ... people have; those of nobody have a blank `person`.
    """

    groups: tuple[int, ...]

    def count_people(self, groups: int) -> int:
        """Return the smallest number of people that `groups` groups can belong to."""
        return min(bisect_left(self.groups, groups), len(self.groups) - 1)

    def count_groups(self, people: int) -> int:
        """Return the number of groups that guarantees a subset to contain at least `people` people."""
        return max(people, self.groups[min(people, len(self.groups)) - 1] + 1)


def bound_people(clients: Client, number: int, shard: Tensor) -> PeopleBound:
    """Build a site's `PeopleBound` by matching its records to the people that the data gate has found behind them."""
    training, site = clients.training, clients.build_site(number, shard, {})
    tested, _ = find_test_rows(training, number, shard, clients.evaluator.find_test_data(number, shard))
    people = list[int]()
    for data, records in ((training.task.train, site.train), (tested, site.test)):
        first = records.position[np.unique(records.person, return_index=True)[1]]
        if data.origins is None:  # each sample counts as one row; with `person`, the data gate has refused them
            people += range(len(people), len(people) + len(first))
        else:
            people += data.origins[torch.from_numpy(first)].amax(dim=1).tolist()
    found = np.array(people, dtype=np.int64)
    counts = sorted(np.unique(found[found >= 0], return_counts=True)[1].tolist(), reverse=True)
    return PeopleBound(tuple(accumulate(counts, initial=int((found < 0).sum()))))


def reveals_own_sums(clients: Client, statistic: Statistic) -> bool:
    """Return whether the server can read or derive one site's part of a statistic's sum."""
    return bool(statistic.summed_shapes) and (statistic.separates_sites or clients.protected is None)


def has_few_rows(clients: Client, number: int, shard: Tensor, per_term: int = ROWS_PER_TERM) -> bool:
    """Return whether a regression has so many terms that a site's own sums could reveal its complete rows."""
    if clients.trains or clients.schema is None or find_scored_split(clients.program):
        return False
    rows = int((~np.isnan(clients.build_site(number, shard, {}).train.values).any(axis=1)).sum())
    return 0 < rows < per_term * count_terms(clients.schema)


def require_allowed(clients: Client, number: int, shard: Tensor, rules: Rules) -> None:
    """Reject a study whose required answers the site's rules would withhold, or whose folds have too few people.

    Raises:
        RuleBroken: If so; the message names the rule.
    """
    if clients.trains:
        _require_large_folds(clients, number, shard, rules)
        return
    if rules.limits_epsilon:
        raise RuleBroken(f"{rules.epsilon_rule}, and statistics have no noise")
    if any(reveals_own_sums(clients, each) for each in clients.statistics.statistics):
        if not rules.site_sums:
            raise RuleBroken(violations.describe_site_sums("the recipe's statistics"))
        if has_few_rows(clients, number, shard, rules.people_per_term):
            raise RuleBroken(
                f"`people_per_term`: the server could derive this site's own sums, and the site has fewer than"
                f" {rules.people_per_term} complete rows for each term: choose fewer terms"
            )


def _require_large_folds(clients: Client, number: int, shard: Tensor, rules: Rules) -> None:
    """Reject a fold with few people, since the runs with and without the fold differ by these people's updates."""
    if not clients.study.folds or clients.schema is None:
        return
    rows = clients.build_site(number, shard, {}).train
    folds = clients.fold_rows.assigned.numpy()[rows.position]
    smallest = min((len(np.unique(rows.person[folds == fold])) for fold in np.unique(folds)), default=0)
    if bound_people(clients, number, shard).count_people(smallest) < rules.min_people:
        raise RuleBroken(
            f"`min_people = {rules.min_people}`, and with `folds = {clients.study.folds}` a fold of this site would"
            f" have fewer {rules.counted}"
        )


class AnsweredQueries:
    """The distinct queries that a site has answered in a training run.

    Args:
        path: A file with one line per query, which outlasts the process and the server's run; None: they are not
            stored.
    """

    def __init__(self, path: Path | None) -> None:
        """Load the queries that the site has already answered from `path`, if that file exists."""
        self._path = path
        self._lines = set(path.read_text("utf-8").splitlines()) if path is not None and path.exists() else set()

    def add(self, statistic: Statistic, digest: str) -> bool:
        """Record a query by its hash before it is answered; return False if the statistic allows no further one."""
        line = f"{digest} {statistic.name}"
        if line in self._lines:
            return True
        if sum(each.partition(" ")[2] == statistic.name for each in self._lines) >= statistic.max_queries:
            return False
        if self._path is not None:
            write_atomically(self._path, "\n".join(sorted({*self._lines, line})).encode())
            sync_folder(self._path.parent)
        self._lines.add(line)
        return True
