"""Judges the content of an answer to a query: how many people determine its entries."""

from __future__ import annotations

import numpy as np

from quorate._disclosure.answers.support import Support, Supported, get_people
from quorate._disclosure.people.counting import count_people
from quorate.federated.client import Client, ClientTask
from quorate.federated.statistics.messages import Reason
from quorate.sites.site.rules import Rules
from quorate.statistics import Statistic


def find_support(clients: Client, task: ClientTask, statistic: Statistic) -> Support | None:
    """Count the people behind an answer from the site's rows; None if the statistic has no such check."""
    if not isinstance(statistic, Supported):
        return None
    site = clients.build_site(task.client, task.shard, task.memory)
    with np.errstate(all="ignore"):  # the server chooses the arguments
        return statistic.find_support(site, clients.statistics.read_arguments(task.request))


def judge_support(support: Support | None, rules: Rules) -> Reason | None:
    """Return the rule that forbids an answer with this support; None if it may leave."""
    if support is None:
        return Reason.UNCHECKED
    if support.sums_by_term:
        if support.screened is None:
            return Reason.UNSCREENED
        people = count_people(get_people(support.screened.train))
        if people < rules.min_people:  # a site without rows would count in `min_sites`, and hide nobody
            return Reason.MIN_PEOPLE
        if people < rules.people_per_term * support.terms:
            return Reason.ROWS_PER_TERM
    if any(0 < each < rules.min_cell for each in support.people):
        return Reason.MIN_CELL
    return None
