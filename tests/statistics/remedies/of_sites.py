"""Remedies for sites that are old, absent or failing, or whose task is not `table`. A trial's `fault` imitates them."""

from dataclasses import replace

import numpy as np

from quorate.core.errors import RunError
from quorate.federated.statistics.attempts import Attempts
from quorate.federated.statistics.site import SiteStatistics
from quorate.statistics.disclosure.answers import metric_reports
from quorate.statistics.disclosure.screening import queries
from quorate.statistics.regression.site_sums import Moments
from quorate.tasks.records import Variable
from tests.statistics.remedies.goals import estimates, has_summary, lacks_warning
from tests.statistics.remedies.trials import ROWS, TRAINING, Remedy, overwrite, regress

LINEAR = regress("cost ~ age")
COX = regress("Surv(days, sick) ~ age")
LAST = 2
"""The site that has the fault, unless all have it."""


def list_remedies():
    yield from _list_of_old_sites()
    yield from _list_of_absent_sites()
    yield from _list_of_failing_sites()
    yield from _list_of_own_records()


def _imitate_rules_of_0_6(patch):
    """Let sites give the answers that 0.6 has stored: no true values can be approved, and metrics are of groups."""
    encode = metric_reports._encode_limits
    patch.setattr(queries, "MAY_APPROVE", queries.RULES_OF_0_6)
    patch.setattr(metric_reports, "needs_approval", lambda limits: False)
    patch.setattr(metric_reports, "_encode_limits", lambda *arguments: encode(*arguments) - [0, 0.5])


def _imitate_unknown_queries(patch):
    find = SiteStatistics._find_format
    patch.setattr(SiteStatistics, "_find_format", lambda self, kind: find(self, f"{kind}-new"))


def _list_of_old_sites():
    yield Remedy("site: use one recipe", LINEAR.change(fault=_imitate_unknown_queries), LINEAR, estimates())

    ruled = LINEAR.change(rules={})
    medians = ruled.change(study={"medians": True})
    yield Remedy("notes: run the study again", medians.change(fault=_imitate_rules_of_0_6), medians, _has_exact_medians)
    planned = ruled.plan()
    yield Remedy("grouped_rows: run it again", ruled.change(fault=_imitate_rules_of_0_6), planned, _has_exact_error)
    far = ruled.change(rows=overwrite(ROWS, [0], age=130), program={"robust": True})
    goal = estimates(is_robust=True)
    old = far.change(fault=_imitate_rules_of_0_6)
    yield Remedy("remedies: run the study again", old, far, goal)
    yield Remedy("remedies: exclude such values", old, old.change(task={"rows": {"age": {"max": 100}}}), goal)


def _has_exact_medians(trial, study):
    return has_summary("age")(trial, study) and lacks_warning("approximate")(trial, study)


def _has_exact_error(trial, study):
    """The RMSE is that of NumPy's line, and is not called approximate."""
    rows = trial.rows
    residuals = rows.cost - np.polyval(np.polyfit(rows.age, rows.cost, 1), rows.age)
    validation = study.validations[0]
    if "approximate" in validation.method:
        return False
    return np.isclose(validation.pooled.measures["rmse"].value, np.sqrt(np.mean(residuals**2)))


def _leave_for_an_hour(patch):
    """Let a site leave after the study's first query."""
    find = Attempts.find_present
    calls = []

    async def find_others(self):
        calls.append(self)
        is_away = len(calls) > 2 and self._server.now() < 3600
        return [site for site in await find(self) if site != LAST or not is_away]

    patch.setattr(Attempts, "find_present", find_others)


def _stay_away(patch):
    """Keep a site away from all queries."""
    find = Attempts.find_present

    async def find_others(self):
        return [site for site in await find(self) if site != LAST]

    patch.setattr(Attempts, "find_present", find_others)


def _list_of_absent_sites():
    absent = LINEAR.change(fault=_stay_away)
    yield Remedy("rounds: start the others", absent, absent.change(resumes=True), estimates())
    of_others = estimates(pooled=lambda rows: rows[rows.site != LAST])
    yield Remedy("rounds: lower `cohort`", absent, absent.change(program={"cohort": 2}), of_others)
    left = LINEAR.change(fault=_leave_for_an_hour)
    yield Remedy("rounds: start them again", left, left.change(resumes=True), estimates())
    yield Remedy("rounds: raise `patience`", left, left.change(program={"patience": 7200}), estimates())

    task = {"formula": None, "target": "sick", "predictors": ["age"]}
    described = regress("", task=task, rules={}, study={"describe": True}, **TRAINING)
    yield Remedy("procedure: start the others", described.change(fault=_stay_away), described, _has_cohort)


def _has_cohort(trial, study):
    return study.cohort is not None and {each.site for each in study.cohort.columns} >= {0, 1, LAST}


def _change_moments(change):
    """Return the fault of a site whose first sums of the fit are changed by a function."""

    def imitate(patch):
        compute = Moments.compute

        def compute_wrongly(self, site, arguments):
            found = compute(self, site, arguments)
            return change(found) if site.number == LAST else found

        patch.setattr(Moments, "compute", compute_wrongly)

    return imitate


def _fail(contribution):
    raise RunError("the disk is full")


def _negate_products(contribution):
    contribution.summed["products"][..., 1:] *= -9
    return contribution


def _list_of_failing_sites():
    failing = LINEAR.change(fault=_change_moments(_fail))
    for source in ("rounds: the sites' logs", "rounds: once the cause is removed"):
        yield Remedy(source, failing, failing.change(resumes=True), estimates())
    yield Remedy("fit: the same version", LINEAR.change(fault=_change_moments(_negate_products)), LINEAR, estimates())


def _imitate_own_records(patch):
    """Imitate a task that builds its own `records`: nothing checks its times, and `seen` is a date."""

    def describe(name, *others, **named):
        return replace(Variable(name, *others, **named), is_date=name == "seen")

    patch.setattr("quorate.tasks.tabular.selection._require_durations", lambda time, role: None)
    patch.setattr("quorate.tasks.tabular.samples.Variable", describe)


def _list_of_own_records():
    own = COX.change(fault=_imitate_own_records)
    dated = own.change(rows=ROWS.assign(seen=ROWS.days + 19_000)).fit("Surv(seen, sick) ~ age")
    yield Remedy("design: a column of days", dated, own, estimates())
    yield Remedy("fit: correct them", own.change(rows=overwrite(ROWS, [0], days=-1.0)), own, estimates())
