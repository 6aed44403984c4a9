"""Remedies in the warnings of a fit, and in those of the data checks."""

import numpy as np
import pandas as pd

from tests.statistics.remedies.goals import estimates, has_terms, lacks_warning
from tests.statistics.remedies.trials import ROWS, Remedy, fit_pooled, overwrite, regress

LINEAR = regress("cost ~ age")
LOGISTIC = regress("sick ~ age")
OPEN = {"min_cell": 1}
AT_LAST_SITE = ROWS.site == 2
TWICE = ROWS.assign(key=[f"p{each // 6}-{each % 3}" for each in range(len(ROWS))])
"""Each person has two rows at one site."""


def list_remedies():
    yield from _list_of_maximum()
    yield from _list_of_errors()
    yield from _list_of_categories()
    yield from _list_of_checks()


def _list_of_maximum():
    short = LOGISTIC.change(program={"max_rounds": 2})
    yield Remedy("findings: Raise `max_rounds`", short, LOGISTIC, estimates())
    leaking = regress("sick ~ age + dose", rows=ROWS.assign(dose=ROWS.dose + 9 * ROWS.sick))
    limit = {"quorate.statistics.regression.findings.MAX_ROUNDS": 6}
    endless = leaking.change(program={"max_rounds": 6}, limits=limit)
    yield Remedy("findings: Raise `ridge`", endless, endless.change(program={"ridge": 100.0}), has_terms("dose"))
    for trial in (leaking, leaking.plan()):
        without = trial.change(task={"formula": "sick ~ age"})
        yield Remedy("findings: Remove a predictor", trial, without, estimates(), "from `formula`")
    yield Remedy("findings: set `ridge = 1.0`", leaking, leaking.change(program={"ridge": 1.0}), has_terms("dose"))
    yield Remedy("checks/faults: known only afterwards", leaking, leaking.fit("sick ~ age"), estimates())

    quasi = regress("sick ~ age + ward", rows=overwrite(ROWS, ROWS.ward == "c", sick=0), study=OPEN)
    joined = quasi.change(site_file='[columns.ward]\nvalues = {a = "a", b = "b", c = "b"}')
    goal = estimates(pooled=lambda rows: rows.replace({"ward": {"c": "b"}}))
    yield Remedy("findings: Let the sites join", quasi, joined, _without_separation(goal))
    yield Remedy("findings: remove the predictor", quasi, quasi.fit("sick ~ age"), _without_separation(estimates()))
    yield Remedy("findings: set `ridge = 1.0`", quasi, quasi.change(program={"ridge": 1.0}), has_terms("ward[c]"))
    pooled = LOGISTIC.change(rows=overwrite(ROWS, AT_LAST_SITE, sick=0), study=OPEN)
    by_site = pooled.change(program={"site_effects": True})
    yield Remedy("findings: Leave `site_effects` out", by_site, pooled, estimates())


def _without_separation(goal):
    return lambda trial, study: goal(trial, study) and lacks_warning("separation")(trial, study)


def _list_of_errors():
    robust = estimates(is_robust=True)
    exact = regress("cost ~ age + dose", rows=ROWS.assign(cost=ROWS.age + 2 * ROWS.dose), study=OPEN)
    yield Remedy("findings: Choose fewer terms", exact, exact.fit("cost ~ age"), estimates())
    one_group = LINEAR.change(rows=ROWS.assign(site=0, clinic="x"), task={"group": "clinic"}, study=OPEN)
    yield Remedy("findings: Choose another column", one_group, one_group.change(task={"group": "key"}), robust)

    unnamed = LINEAR.change(rows=TWICE, rules={})
    source = "rounds: name the column `person`"
    yield Remedy(source, unnamed.plan(), unnamed.plan(person="key"), robust)
    yield Remedy(source, unnamed, unnamed.change(rules={"person": "key"}), robust)

    start = np.where(ROWS.index % 6 < 3, 0, ROWS.days.shift(3))
    periods = TWICE.assign(start=start, days=start + ROWS.days)
    cox = regress("Surv(days, sick) ~ age", rows=periods)
    grouped = cox.change(task={"group": "key"})
    yield Remedy("fit: name their start", grouped, grouped.change(task={"entry": "start"}), _has_entries)
    yield Remedy("fit: from_time_zero", grouped, grouped.change(program={"from_time_zero": True}), has_terms("age"))
    planned = cox.plan(person="key")
    yield Remedy("fit: write Surv(start", planned, planned.fit("Surv(start, days, sick) ~ age"), _has_entries)

    counts = regress("visits ~ age", site_file='[columns.visits]\nkind = "number"')
    yield Remedy("design: for rate ratios", counts, counts.change(program={"family": "poisson"}), estimates())
    yield Remedy("design: for differences", counts, counts.change(program={"family": "linear"}), estimates())


def _has_entries(trial, study):
    expected, _ = fit_pooled("Surv(start, days, sick) ~ age", "cox", trial.rows)
    return np.isclose(study.regression.coefficients[0].estimate, expected, rtol=1e-5)


def _list_of_categories():
    unlisted = regress("cost ~ age + ward", task={"categories": {"ward": ["a", "b"]}})
    all_wards = {"ward": ["a", "b", "c"]}
    planned = regress("cost ~ age + ward").plan(categories={"ward": ["a", "b"]})
    source = "findings: To choose the categories"
    yield Remedy(source, unlisted, unlisted.change(task={"categories": all_wards}), estimates("ward[c]"), "[task.")
    yield Remedy(source, planned, planned.plan(categories=all_wards), estimates("ward[c]"), "[plan.")

    named = regress("result ~ age", rows=ROWS.assign(result=np.where(ROWS.sick, "alpha", "beta")))
    goal = estimates(formula="sick ~ age")
    chosen = named.change(task={"event": "alpha"})
    yield Remedy("events: write", named, chosen, goal, 'event = "alpha" in [task]')
    planned = named.plan(events={"result": "alpha"})
    yield Remedy("events: write", named.plan(), planned, goal, 'events = {result = "alpha"} in [plan]')
    timed = "Surv(days, result) ~ age"
    yield Remedy("events: name it", named.fit(timed), chosen.fit(timed), estimates(formula="Surv(days, sick) ~ age"))


def _list_of_checks():
    """The last site has a fault. Its `site.toml` is the only one that differs."""
    by_dose = regress("cost ~ age + dose")
    clean = estimates(pooled=lambda rows: ROWS)
    scaled = by_dose.change(rows=overwrite(ROWS, AT_LAST_SITE, dose=ROWS.dose * 1000))
    yield Remedy("checks/faults: If the unit differs", scaled, _map(scaled, "[columns.dose]\nfactor = 0.001"), clean)
    accepted = scaled.change(study={"accept": ["dose: scale"]})
    yield Remedy("checks/faults: write accept", scaled, accepted, estimates(), 'accept = ["dose: scale"]')
    labelled = by_dose.change(rows=ROWS.assign(dose=ROWS.dose.astype(str) + " mg"), study={"units": {"dose": "g"}})
    yield Remedy(
        "workloads/regression: as its label", labelled, labelled.change(study={"units": {"dose": "mg"}}), clean
    )
    shifted = by_dose.change(rows=overwrite(ROWS.assign(dose=ROWS.dose + 50), AT_LAST_SITE, dose=ROWS.dose + 65))
    yield Remedy("checks/faults: Check its unit", shifted, by_dose, clean)
    constant = by_dose.change(rows=overwrite(ROWS, AT_LAST_SITE, dose=5.0))
    yield Remedy("checks/faults: how it was exported", constant, by_dose, clean)
    marked = by_dose.change(rows=overwrite(ROWS, range(2, 45, 3), dose=999.0))
    goal = estimates(pooled=lambda rows: rows[rows.dose < 999])
    yield Remedy("checks/faults: list it as missing", marked, _map(marked, "[columns.dose]\nmissing = [999]"), goal)

    coded = regress("cost ~ age + sex", rows=overwrite(ROWS, AT_LAST_SITE & (ROWS.sex == "f"), sex="w"))
    yield Remedy(
        "checks/faults: coded differently", coded, _map(coded, '[columns.sex]\nvalues = {w = "f", m = "m"}'), clean
    )
    skewed = ROWS.assign(sex=np.where(ROWS.index % 5, "f", "m"))
    swapped = coded.change(rows=overwrite(skewed, AT_LAST_SITE, sex=skewed.sex.map({"f": "m", "m": "f"})))
    mapped = _map(swapped, '[columns.sex]\nvalues = {f = "m", m = "f"}')
    yield Remedy("checks/faults: codes are swapped", swapped, mapped, estimates(pooled=lambda rows: skewed))

    blank = LOGISTIC.change(rows=ROWS.assign(sick=ROWS.sick.astype("Int64").mask(AT_LAST_SITE & (ROWS.sick == 0))))
    yield Remedy("checks/faults: fill these cells in", blank, LOGISTIC, clean)
    selective = by_dose.fit("sick ~ age + dose")
    selective = selective.change(rows=ROWS.assign(dose=ROWS.dose.mask((ROWS.sick == 0) & (ROWS.index % 4 > 0))))
    yield Remedy("checks/faults: fill the values in", selective, selective.change(rows=ROWS), clean)
    yield Remedy("checks/faults: leave the column out", selective, selective.fit("sick ~ age"), clean)
    copied = by_dose.change(rows=pd.concat([ROWS, ROWS[AT_LAST_SITE]], ignore_index=True))
    yield Remedy("checks/faults: remove the copies", copied, by_dose, clean)
    periods = regress("Surv(days, sick) ~ age", task={"group": "key"}).change(rows=TWICE.assign(start=0))
    overlapping = periods.fit("Surv(start, days, sick) ~ age")
    start = np.where(ROWS.index % 6 < 3, 0, ROWS.days.shift(3))
    successive = overlapping.change(rows=TWICE.assign(start=start, days=start + ROWS.days))
    yield Remedy("checks/faults: correct them", overlapping, successive, _has_entries)
    times = ROWS.days.astype(str) + " days"
    hours = regress(
        "Surv(days, sick) ~ age",
        rows=ROWS.assign(days=times.mask(AT_LAST_SITE, (24 * ROWS.days).astype(str) + " h")),
        rules={},
    )
    yield Remedy("checks/faults: Write unit", hours, hours.change(site_file='[columns.days]\nunit = "days"'), clean)
    clinics = ROWS.assign(site=ROWS.index % 6, clinic=ROWS.index % 6, arm=ROWS.index % 2)
    assigned = regress("cost ~ age + arm", rows=clinics, study=OPEN)
    yield Remedy("checks/faults: Write group", assigned, assigned.change(task={"group": "clinic"}), has_terms("arm"))
    misspelt = LINEAR.change(task={"rows": {"ward": ["a", "bb"]}})
    goal = estimates(pooled=lambda rows: ROWS[ROWS.ward != "c"])
    yield Remedy("checks/faults: its spelling", misspelt, LINEAR.change(task={"rows": {"ward": ["a", "b"]}}), goal)
    halves = regress("grade ~ age", rows=ROWS.assign(grade=pd.Series(np.where(ROWS.sick, 2.5, 0.5 + ROWS.index % 2))))
    goal = estimates(formula="sick ~ age")
    yield Remedy("checks/faults: name one as", halves, halves.change(task={"event": "2.5"}), goal, "`event` in")


def _map(trial, text):
    return trial.change(site_file=("", "", text))
