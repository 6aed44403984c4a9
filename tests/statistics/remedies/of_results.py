"""Remedies for withheld cells, curves and risks."""

import re

import numpy as np

from tests.statistics.remedies.goals import has_counts, has_curve, has_risks, has_summary, has_terms
from tests.statistics.remedies.trials import MANY_ROWS, ROWS, TRAINING, Remedy, overwrite, regress

COX = regress("Surv(days, sick) ~ age")
OPEN = {"min_cell": 1}


def list_remedies():
    yield from _list_of_tables()
    yield from _list_of_curves()
    yield from _list_of_risks()


def _list_of_tables():
    source = "omissions: `min_cell = 1`"
    scarce = overwrite(ROWS, (ROWS.site == 2) & (ROWS.ward == "c") & (ROWS.index > 20), ward="a")
    cells = regress("cost ~ age + ward", rows=scarce)
    goal = has_counts("ward")
    yield Remedy(source, cells, cells.change(study=OPEN), goal, "counts in the cohort's table")
    yield Remedy(source, cells.plan(), cells.plan(**OPEN), goal, "`min_cell = 1` in [plan].")
    ruled = cells.change(rules={})
    yield Remedy(source, ruled, ruled.change(study=OPEN, rules=OPEN), goal, "in [study] and in the sites' rules")
    trained = cells.change(task={"formula": None, "target": "cost", "predictors": ["age", "ward"]}, **TRAINING)
    trained = trained.change(study={"describe": True}, partition={"name": "natural"})
    yield Remedy(source, trained, trained.change(study=OPEN), goal, "counts in the cohort's table")

    few = regress("cost ~ age", rows=ROWS[:18].assign(site=0), study={"medians": True})
    yield Remedy(source, few, few.change(study=OPEN), has_summary("age"), "medians in the cohort's table")
    selected = regress("cost ~ age", task={"rows": {"dose": {"min": 1.1}}})
    yield Remedy(source, selected, selected.change(study=OPEN), _has_exclusions, "numbers of excluded rows")
    rare = overwrite(ROWS, (ROWS.site == 2) & (ROWS.index > 14), sick=0)
    by_site = regress("sick ~ age", rows=rare, program={"site_effects": True}, study={"accept": ["sick: constant"]})
    yield Remedy(source, by_site, by_site.change(study=OPEN), has_terms("(intercept)"), "the intercept and the site")
    yield Remedy(source, by_site, by_site.change(study=OPEN), _has_site_metrics, "metrics")
    curves = COX.change(study={"times": [1, 50]})
    yield Remedy(source, curves, curves.change(study=OPEN), has_curve(), "survival curves")

    small = regress("cost ~ age + sex", rows=ROWS[(ROWS.site < 2) | (ROWS.index < 21)], study=OPEN)
    yield Remedy("omissions: more of its people", small, small.change(rows=ROWS), has_counts("sex"))
    yield Remedy("omissions: leave that site out", small, small.change(rows=ROWS[ROWS.site < 2]), has_counts("sex"))

    unlisted = regress("cost ~ age + ward", task={"categories": {"ward": ["a", "b"]}})
    listed = unlisted.change(task={"categories": {"ward": ["a", "b", "c"]}})
    yield Remedy("statistics/cohort: List them below", unlisted, listed, has_counts("ward"))


def _has_exclusions(trial, study):
    return [each.rows for each in study.exclusions] == [(trial.rows.dose < 1.1).sum()]


def _has_site_metrics(trial, study):
    events = [each.events for each in study.validations[0].by_site.values()]
    return None not in events and sorted(events) == sorted(trial.rows.groupby("site").sick.sum())


def _list_of_curves():
    # Most people leave within the first of the default grid's intervals.
    early = COX.change(rows=ROWS.assign(days=np.where(ROWS.index % 8, ROWS.days / 100, 50 * ROWS.days)), study=OPEN)
    source = "survival: List these and many earlier times"
    times = [each / 20 for each in range(1, 21)] + [100]
    finer = has_curve(times=[100])
    yield Remedy(source, early, early.change(study={"times": times}), finer, "`times` in [study]")
    yield Remedy(source, early.plan(**OPEN), early.plan(times=times, **OPEN), finer, "`times` in [plan]")

    strays = COX.fit("Surv(days, sick) ~ age + sex").change(rows=overwrite(ROWS, [0, 1], sex=None))
    strays = strays.change(task={"formula": None, "target": "sick", "time": "days", "predictors": ["age", "sex"]})
    strays = strays.change(study={"describe": True, "curves_by": "sex"}, **TRAINING)
    complete = strays.change(task={"rows": {"sex": ["f", "m"]}})
    yield Remedy("survival: leave them out with `rows`", strays, complete, _has_all_curves, "in [task]")

    by_site = COX.change(rows=ROWS.assign(arm=np.where(ROWS.site, "x", "y")), study={"curves_by": "arm"})
    yield Remedy("survival: the whole follow-up", by_site.change(study={"times": [50]}), by_site, _has_whole_test)

    starts = np.where(ROWS.index < 3, 0.0, 1.0)
    late = ROWS.assign(start=starts, days=np.where(ROWS.index < 3, 0.5, ROWS.days + 1), sick=ROWS.sick)
    late = overwrite(late, [0], days=1.04, sick=1).assign(start=np.where(ROWS.index < 3, 0.0, 1.03))
    entering = regress("Surv(start, days, sick) ~ age", rows=late, study={"times": [100], **OPEN})
    later = entering.change(task={"rows": {"start": {"above": 0}}})
    yield Remedy("late_entry: the earliest times", entering, later, has_curve())

    ruled = COX.change(rules={}, rows=ROWS[:90], study={"times": [50]})
    sparse = ruled.change(study={"times": [77.7]})
    yield Remedy("grid_curves: Try {} as", sparse, _try_times, has_curve(), "`times` in [study]")
    yield Remedy(
        "grid_curves: Try {} as",
        COX.change(rules={}, rows=ROWS[:90]).plan(times=[77.7]),
        _try_times,
        has_curve(),
        "`times` in [plan]",
    )
    rooms = ROWS.assign(room=[f"r{each // 3 % 6}" for each in range(len(ROWS))])
    small_groups = COX.change(rules={}, rows=rooms, study={"curves_by": "room"})
    larger = small_groups.change(study={"curves_by": "sex"})
    yield Remedy("grid_curves: fewer and larger groups", small_groups, larger, _has_long_curves)
    more = MANY_ROWS.assign(room=[f"r{each // 3 % 6}" for each in range(len(MANY_ROWS))])
    yield Remedy("grid_curves: Include more people", small_groups, small_groups.change(rows=more), _has_long_curves)
    unmasked = UNMASKED.change(study={"curves_by": "sex"})
    yield Remedy("grid_curves: `secure_aggregation = true`", unmasked, _mask(unmasked), _has_long_curves)


UNMASKED = COX.change(rules={"secure_aggregation": False, "site_sums": True}, privacy={"secure_aggregation": False})


def _mask(trial):
    return trial.change(privacy={"secure_aggregation": True})


def _has_all_curves(trial, study):
    return has_curve("f")(trial, study) and has_curve("m")(trial, study)


def _has_long_curves(trial, study):
    """The curve of each group reaches the middle of the follow-up."""
    return all(max(each.times, default=0) >= 50 and has_curve(each.label)(trial, study) for each in study.survival)


def _has_whole_test(trial, study):
    return "Log-rank test" in study.survival[0].note and "ignores later events" not in study.survival[0].note


def _try_times(trial, text):
    """Take the first time that the summary proposes."""
    time, key, sections = re.search(r"Try ([\d.]+).*? as `(\w+)` in (\[\w+\](?: and \[\w+\])?)", text).groups()
    return trial.change(**{section: {key: [float(time)]} for section in re.findall(r"\[(\w+)\]", sections)})


def _set_risks(trial, time):
    trial = trial.change(study={"risk_at": [time]})
    return trial.plan(risk_at=[time]) if "plan" in trial.recipe else trial


def _has_risk_at_50(trial, study):
    return {each.time for each in study.regression.risks} == {50}


def _list_of_risks():
    source = "absolute_risk: Change"
    for time in (500, 0.5):
        yield Remedy(source, _set_risks(COX, time), _set_risks(COX, 50), has_risks, "`risk_at` in [study]")
    late = regress("Surv(start, days, sick) ~ age", rows=ROWS.assign(start=10, days=ROWS.days + 10))
    late = late.change(study={"risk_at": [5, 20, 50]})
    from_20 = late.change(program={"risk_from": 20})
    for trial in (late, late.change(program={"risk_from": 5})):
        yield Remedy("absolute_risk: write risk_from", trial, from_20, _has_risk_at_50)
    yield Remedy("details: list it there", from_20.change(study={"risk_at": [50]}), from_20, _has_risk_at_50)
    planned = COX.plan()
    yield Remedy(source, _set_risks(planned, 500), _set_risks(planned, 50), has_risks, "in [plan] and [study]")
    ruled = COX.change(rules={}, rows=ROWS[:120])
    yield Remedy(source, _set_risks(ruled, 500), _set_risks(ruled, 30), has_risks, "too few people at risk")
    for trial in (ruled, ruled.plan()):
        yield Remedy("absolute_risk: Try", _set_risks(trial, 24), _try_times, has_risks)
    unmasked = _set_risks(UNMASKED, 55)
    yield Remedy("absolute_risk: `secure_aggregation = true`", unmasked, _mask(unmasked), has_risks)
    few = _set_risks(COX.change(rules={}, rows=ROWS[:90].assign(sick=(ROWS.index[:90] % 11 == 0).astype(int))), 50)
    few = few.change(task={"categories": {"sick": ["0", "1"]}})
    yield Remedy("absolute_risk: Include more people", few, few.change(rows=MANY_ROWS), has_risks)
