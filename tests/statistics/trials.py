"""Survival studies at sites with rules and keys in one process, and the estimates of their pooled rows."""

from dataclasses import replace
from functools import partial

import numpy as np

from quorate.core.prng import Rand
from quorate.core.settings import PrivacySettings, StudySettings
from quorate.privacy.secure_aggregation.common.complete_sums import SURVIVED
from quorate.privacy.secure_aggregation.common.vaults import SimulatedSecrets
from quorate.statistics import Disclosure, Site, late_entry, run_locally, survival
from quorate.statistics.inputs.recoding import Recoding
from quorate.tasks.records import Records, Schema, Variable

RULES = Disclosure(has_rules=True, own_min_cell=5)


class Trial:
    """Sites after a screening that has kept all arms.

    Args:
        way: "sealed" or "open" for sites with rules, with or without secure aggregation; "plain" without rules.
    """

    def __init__(self, time, died, arm=None, entry=None, person=None, site=None, way="sealed", rules=RULES, **study):
        rows = np.arange(len(time))
        self.study = StudySettings(**study, curves_by="" if arm is None else "arm")
        arm = rows % 2 if arm is None else arm
        site = rows % 3 if site is None else site
        arms = Variable("arm", tuple("abcdefgh"[: arm.max() + 1]))
        self.schema = Schema((arms,), Variable("died", ("no", "yes")), 1, Variable("days"))
        self.rows = Records(arm[:, None] * 1.0, died * 1.0, time * 1.0, rows if person is None else person, rows)
        self.schema = replace(self.schema, has_groups=person is not None)
        if entry is not None:
            self.schema = replace(self.schema, entry=Variable("start"))
            self.rows = replace(self.rows, entry=entry * 1.0)
        self.has_rules = way != "plain"
        limits = replace(rules, min_cell=self.study.min_cell, has_rules=self.has_rules)
        self.recoding = Recoding.begin(self.schema, limits).merge(0, len(arms.categories), 0)

        size = site.max() + 1
        secrets = SimulatedSecrets(size, PrivacySettings())
        self.sites = []
        for number in range(size):
            own = Site(number, self.rows.select(site == number), self.rows.select(rows[:0]), Rand(0), limits)
            if way == "sealed":
                vault = secrets.participant(number, 0).vault
                vault.write("study pairwise sites", bytes([SURVIVED] * size))
                vault.write("study key", bytes(32))
                own = replace(own, get_participant=partial(secrets.participant, number, 0))
            self.sites.append(self.recoding.apply(self.schema, own))
        self.statistics = survival.build_statistics(self.schema, self.study, size)
        self.statistics.append(late_entry.EntryCounts(self.schema, self.study))

    def run(self, procedure):
        return run_locally(procedure, self.statistics, self.sites)

    def estimate_curves(self):
        shown = survival.ShownCounts(True, True, np.ones(10, dtype=bool), np.ones(10, dtype=bool))
        if self.schema.entry is not None and not self.has_rules:
            return self.run(late_entry.estimate_curves(self.schema, self.study, shown))
        arguments = self.schema, self.study, shown
        return self.run(survival.estimate_curves(*arguments, has_rules=self.has_rules))

    def measure_errors(self, curve, estimate=None):
        """Check a curve's numbers at risk, and return its distances from the estimate of the pooled rows."""
        rows = self.rows
        if curve.label != survival.ALL:
            rows = rows.select(rows.values[:, 0] == "abcdefgh".index(curve.label))
        entry = np.nan_to_num(rows.entry, nan=-1)
        for time, count in zip(curve.times, curve.at_risk, strict=True):
            assert count in (None, ((entry <= time) & ((rows.time > time) | (time == 0))).sum())
        times, shares = (estimate or multiply_shares)(rows.time, rows.target, entry)
        expected = np.append(1, shares)[np.searchsorted(times, curve.times, "right")]
        return np.abs([each.value for each in curve.survival] - expected)


def multiply_shares(time, died, entry):
    """Return the times of events, and Kaplan and Meier's product at each."""
    times, deaths = np.unique(time[died > 0], return_counts=True)
    at_risk = np.array([((entry < each) & (time >= each)).sum() for each in times])
    return times, np.cumprod(1 - deaths / at_risk)
