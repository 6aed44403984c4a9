"""Screens the wards within an analysis plan."""

from dataclasses import replace

import numpy as np

from quorate.core.settings import PrivacySettings, StudySettings
from quorate.privacy.secure_aggregation.common.vaults import SimulatedSecrets
from quorate.statistics.disclosure.screening.plan_tests import build_scope
from quorate.statistics.disclosure.screening.screened import add_screening
from quorate.statistics.regression.plan import plan_regression
from quorate.statistics.screening.procedure import screen
from quorate.tasks.disclosure.tables.plan import PlannedStudy, PlanOutcomes, read_plan
from quorate.tasks.formula.parsing import parse_formula
from quorate.tasks.records import Schema, Variable
from tests.statistics.screening.wards import JOBS, ROWS, RULES

PREDICTORS = (Variable("age", center=60, scale=10), Variable("job", JOBS), Variable("dose", center=5))
SCHEMA = Schema(PREDICTORS, Variable("died", ("no", "yes")), event=1)


def screen_in_plan(wards, formula, subgroup=None, relapsed=None, **changes):
    outcomes = ["died"] if relapsed is None else ["died", "relapsed"]
    plan = read_plan({"name": "p", "file": "f", "outcomes": outcomes, "terms": "age + job + dose"} | changes)
    study = PlannedStudy(plan, plan.formulas[0], plan.find_subgroup(subgroup))
    regression = plan_regression(
        replace(SCHEMA, _formula=parse_formula(formula), _planned=study), {}, StudySettings(), 3
    )
    wards.scope = build_scope(*regression)
    wards.statistics = {each.name: each for each in add_screening(wards.scope, regression.build_statistics(), [])}
    secrets = SimulatedSecrets(3, PrivacySettings())
    values = None
    if relapsed is not None:
        both = np.column_stack([wards.died, relapsed])
        values = PlanOutcomes(both, both, {}, wards.person)
    wards.is_selected = np.ones(ROWS, dtype=bool)
    wards.sites = [replace(wards._build_site(number, RULES, secrets), _outcomes=values) for number in range(3)]
    wards.screening = wards.run(screen(wards.scope, 5))
    return wards.screening.recoding
