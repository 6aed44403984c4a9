"""Three sites with rules and keys in one process, whose first patient can be made unusual."""

from dataclasses import replace
from functools import partial

import numpy as np

from quorate.core.prng import Rand
from quorate.core.settings import PrivacySettings, StudySettings
from quorate.privacy.secure_aggregation.common.complete_sums import SURVIVED
from quorate.privacy.secure_aggregation.common.vaults import SimulatedSecrets
from quorate.statistics import Disclosure, Site, cohort, run_locally
from quorate.statistics.disclosure.screening.scope import Scope
from quorate.statistics.disclosure.screening.screened import add_screening
from quorate.statistics.regression.fit import fit_regression
from quorate.statistics.regression.plan import plan_regression
from quorate.statistics.regression.summary import summarize_fit
from quorate.statistics.screening.procedure import screen
from quorate.tasks.people.identities import identify_records
from quorate.tasks.records import Records, Schema, Variable

RULES = Disclosure(has_rules=True, min_sites=3, min_pair=3, max_leverage=0.95)
JOBS = ("clerk", "farmer", "nurse", "pilot")
PILOT = 3
ROWS = 240


class Wards:
    """Row i is at site i % 3. Change the arrays, then call `screen`."""

    def __init__(self):
        chance = np.random.default_rng(0)
        self.age = chance.normal(60, 10, ROWS)
        self.job = chance.integers(0, 4, ROWS).astype(float)
        self.dose = chance.normal(5, 1, ROWS)
        self.died = (chance.random(ROWS) < 0.5).astype(float)
        self.person = np.arange(ROWS)
        self.site = np.arange(ROWS) % 3
        self.is_selected = None
        self.order = JOBS

    def set_pilots(self, rows):
        self.job[self.job == PILOT] = 0
        self.job[rows] = PILOT

    def screen(self, rules=RULES, masked=True, program=(), formula=None, **study):
        predictors = (
            Variable("age", center=60, scale=10),
            Variable("job", JOBS, _order=self.order),
            Variable("dose", center=5),
        )
        schema = Schema(predictors, Variable("died", ("no", "yes")), event=1, _formula=formula)
        self.study = StudySettings(**study)
        plan = plan_regression(schema, dict(program), self.study, 3)
        self.scope = Scope(schema, 3, plan.design, plan.models)
        found = add_screening(self.scope, plan.build_statistics(), cohort.build_statistics(schema, self.study, 3))
        self.statistics = {each.name: each for each in found}
        secrets = SimulatedSecrets(3, PrivacySettings()) if masked else None
        self.sites = [self._build_site(number, rules, secrets) for number in range(3)]
        self.screening = self.run(screen(self.scope, self.study.min_cell))
        return self.screening

    def _build_site(self, number, rules, secrets):
        rows = np.arange(ROWS)
        values = np.column_stack([self.age, self.job, self.dose])
        table = identify_records(Records(values, self.died, np.full(ROWS, np.nan), rows, rows), self.person)
        own = table.select(self.site == number)
        site = Site(number, own, own.select(rows[:0]), Rand(0), rules)
        if self.is_selected is not None:
            site = replace(site, train=own.select(self.is_selected[own.position]), read_unfiltered=lambda: own)
        if secrets is None:
            return site
        secrets.participant(number, 0).vault.write("study pairwise sites", bytes([SURVIVED] * 3))
        return replace(site, get_participant=partial(secrets.participant, number, 0))

    def run(self, procedure):
        return run_locally(procedure, list(self.statistics.values()), self.sites)

    def fit(self):
        design = replace(self.scope.design, recoding=self.screening.recoding)
        return self.run(self.screening.run(fit_regression(design, self.scope.models)))

    def summarize(self):
        return summarize_fit(self.fit(), {})

    def describe(self):
        return self.run(self.screening.describe_cohort(self.study)).cohort
