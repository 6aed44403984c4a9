"""Runs the checks of a study's data on tables of numbers, without files or a federation."""

from collections.abc import Sequence
from typing import NamedTuple
from unittest import mock

import numpy as np
import pandas as pd

from quorate.core.prng import Rand
from quorate.statistics import Disclosure, Site, run_locally
from quorate.statistics.checks.findings import Finding, check_data
from quorate.statistics.checks.query import ProfileCounts, Profiles, ProfileSums, Verdicts
from quorate.statistics.disclosure.answers.data_checks import ProfilesView
from quorate.tasks.common.table_facts import TableFacts
from quorate.tasks.records import Records, Schema, Variable


class Findings(NamedTuple):
    in_pairs: list[Finding]
    under_masks: list[Finding]


def check_sites(tables: Sequence[pd.DataFrame], has_rules: bool = False) -> Findings:
    """Return the findings on sites whose outcome is `y`; it has two classes if its values are 0 and 1."""
    is_binary = all(each.y.dropna().isin([0, 1]).all() for each in tables)
    predictors = tuple(Variable(name) for name in tables[0].columns if name != "y")
    schema = Schema(predictors, Variable("y", ("0", "1") if is_binary else ()), 1 if is_binary else None)
    limits = Disclosure(has_rules=has_rules, own_min_cell=5 if has_rules else 1)
    sites = [_build_site(number, each, limits) for number, each in enumerate(tables)]
    statistics = [each(schema) for each in (Profiles, ProfileCounts, ProfileSums, Verdicts)]
    described = {site.number: ProfilesView(schema).read(site, {}) for site in sites}
    with mock.patch.object(ProfilesView, "read", lambda view, site, arguments: described[site.number]):  # for speed
        return Findings(*(run_locally(check_data(schema, 5, keeps), statistics, sites) for keeps in (False, True)))


def _build_site(number: int, table: pd.DataFrame, limits: Disclosure) -> Site:
    size = len(table)
    rows = np.arange(size)
    y = table.y.to_numpy(float)
    records = Records(table.drop(columns="y").to_numpy(float), y, np.full(size, np.nan), rows, rows)
    none = np.zeros(size, dtype=bool)
    listed = np.empty((size, 0), dtype=bool)
    facts = TableFacts(rows * 0, rows, rows, np.full(size, -1), np.empty((size, 0)), listed, y, none, {})
    train = records.select(np.isfinite(y))
    return Site(number, train, records.select(none), Rand(0), limits, _read_facts=lambda: facts)
