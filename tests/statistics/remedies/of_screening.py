"""Remedies for categories, terms, folds and subgroups that would single out a few people."""

import numpy as np

from tests.statistics.remedies.goals import estimates, has_terms, has_validation
from tests.statistics.remedies.trials import MANY_ROWS, ROWS, TRAINING, Remedy, overwrite, regress

OPEN = {"min_cell": 1}
FEW = [0, 1, 2]
"""The first patient of each site."""
IS_WOMAN = ROWS.sex == "f"


def list_remedies():
    yield from _list_of_categories()
    yield from _list_of_terms()
    yield from _list_of_rules()
    yield from _list_of_extremes()
    yield from _list_of_outcomes()
    yield from _list_of_subgroups()


def _list_of_categories():
    wards = {"ward": ["a", "b", "c", "d"]}
    rare = regress("cost ~ age + ward", rows=overwrite(ROWS, FEW, ward="d"))
    as_c = estimates(pooled=lambda rows: rows.replace({"ward": {"d": "c"}}))
    yield Remedy("notes: To merge neighbours", rare, rare.change(task={"categories": wards}), as_c, "[task.categ")
    yield Remedy("notes: To merge neighbours", rare.plan(), rare.plan(categories=wards), as_c, "[plan.categ")
    ruled = rare.change(rules={})
    yield Remedy("notes: To count them with a neighbour", ruled, ruled.change(task={"categories": wards}), as_c)
    ordered = rare.change(task={"categories": wards})
    others = {"ward": ["a", "b", "c"]}
    yield Remedy("notes: To exclude categories", ordered, ordered.change(task={"rows": others}), estimates("ward[c]"))

    # A large category without events is never merged.
    lost = regress("sick ~ age + ward", rows=overwrite(ROWS, (ROWS.ward == "c") & (ROWS.index > 9), sick=0))
    two = {"ward": ["a", "b"]}
    kept = estimates("ward[b]")
    yield Remedy("notes: select categories", lost, lost.change(task={"rows": two}), kept, "in [task]")
    yield Remedy("notes: select categories", lost.plan(), lost.plan(rows=two), kept, "in [plan]")
    joined = lost.change(site_file='[columns.ward]\nvalues = {a = "a", b = "b", c = "b"}')
    goal = estimates("ward[b]", pooled=lambda rows: rows.replace({"ward": {"c": "b"}}))
    yield Remedy("notes: let the sites join some", lost, joined, goal)

    flags = ROWS.assign(flag=ROWS.index.isin(FEW).astype(int))
    flagged = regress("cost ~ age + flag", rows=flags)
    source = "notes: lower the limit"
    yield Remedy(source, flagged, flagged.change(study=OPEN), estimates("flag"), "`min_cell` in [study]")
    yield Remedy(source, flagged.plan(), flagged.plan(**OPEN), estimates("flag"), "`min_cell` in [plan]")
    alone = flagged.fit("cost ~ flag")
    yield Remedy("procedure: lower the limit", alone, alone.change(study=OPEN), has_terms("flag"))
    more = MANY_ROWS.assign(flag=(MANY_ROWS.index % 80 == 0).astype(int))
    yield Remedy("procedure: include more people", alone, alone.change(rows=more), has_terms("flag"))
    offset = regress("calls ~ age + offset(flag)", rows=flags, program={"family": "poisson"})
    yield Remedy("procedure: leave it out", offset, offset.fit("calls ~ age"), estimates())
    yield Remedy("procedure: lower the limit", offset, offset.change(study=OPEN), estimates())

    seldom = regress("sick ~ age", rows=ROWS.assign(sick=flags.flag))
    more_events = seldom.change(rows=MANY_ROWS.assign(sick=more.flag))
    yield Remedy("remedies: include more people", seldom, more_events, estimates())
    yield Remedy("remedies: choose another outcome", seldom, seldom.fit("cost ~ age"), estimates())
    yield Remedy("remedies: lower the limit", seldom, seldom.change(study=OPEN), estimates(), "in [study]")


def _list_of_terms():
    scarce = overwrite(ROWS, IS_WOMAN & (ROWS.ward == "c") & (ROWS.index > 12), ward="a")
    crossed = regress("cost ~ age + sex * ward", rows=scarce)
    source = "remedies: remove the term"
    yield Remedy(source, crossed, crossed.fit("cost ~ age + sex + ward"), estimates(), "from `formula`")
    planned = crossed.plan()
    yield Remedy(source, planned, planned.fit("cost ~ age + sex + ward"), estimates(), "`terms` in [plan] and")
    yield Remedy("remedies: lower the limit", planned, planned.plan(**OPEN), estimates(), "`min_cell` in [plan]")

    spline = regress(
        "cost ~ age + rcs(dose, knots=[1.05, 3, 5, 7])",
        rules={},
        rows=overwrite(ROWS.assign(dose=ROWS.dose.clip(1.1)), [0], dose=1.0),
    )
    yield Remedy(
        "remedies: use fewer knots", spline, spline.fit("cost ~ age + rcs(dose, knots=[3, 5, 7])"), has_terms("age")
    )
    inwards = spline.fit("cost ~ age + rcs(dose, knots=[2, 3, 5, 7])")
    yield Remedy("remedies: move the outer knots", spline, inwards, has_terms("age"))
    doses = overwrite(ROWS, [0], dose=5.02)
    near = regress("cost ~ age + rcs(dose, knots=[3, 5.01, 7]) + I(dose > 5.05)", rules={}, rows=doses)
    on_knot = near.fit("cost ~ age + rcs(dose, knots=[3, 5.01, 7]) + I(dose > 5.01)")
    yield Remedy("remedies: a threshold on a knot", near, on_knot, has_terms("age"))


def _list_of_rules():
    far = regress("cost ~ age", rules={}, rows=overwrite(ROWS, [0], cost=1e7))
    limit = {"cost": {"max": 100}}
    yield Remedy("remedies: limit them with rows", far, far.change(task={"rows": limit}), estimates(), "in [task]")
    yield Remedy("remedies: max_leverage = 1", far, far.change(rules={"max_leverage": 1.0}), estimates())

    shared = overwrite(ROWS, IS_WOMAN & (ROWS.index > 2), sex="m").assign(smokes=np.where(ROWS.index % 2, "y", "n"))
    shared = shared.assign(sex=np.where((shared.smokes == "y") & (ROWS.index > 1), "m", ROWS.sex))
    shared = overwrite(shared, [1], sex="f")
    pair = regress("cost ~ age + sex + smokes", rules={}, rows=shared)
    yield Remedy("notes: remove a column that is named", pair, pair.fit("cost ~ age + smokes"), estimates("smokes[y]"))

    scarce = overwrite(ROWS, (ROWS.ward == "c") & (ROWS.index > 130), ward="a")
    folded = regress("cost ~ age + ward", rules={}, rows=scarce, study={"folds": 10})
    goal = has_validation("cross_validation")
    planned = folded.plan(folds=10)
    fewer = planned.change(plan={"folds": 2}, study={"folds": 2})
    yield Remedy("notes: Choose fewer", planned, fewer, goal, "`folds` in [plan] and [study]")
    halves = fewer.change(rows=overwrite(ROWS.replace({"ward": {"c": "a"}}), range(6), ward="c"))
    halves = halves.change(plan={"categories": {"ward": ["a", "b", "c"]}})
    yield Remedy("notes: Include more people", halves, halves.change(rows=ROWS), goal)

    small = regress("cost ~ age + dose + days + calls", rows=ROWS[:39], rules={"site_sums": True})
    small = small.change(study={"leave_one_site_out": True})
    by_site = regress("cost ~ age", rules={}, program={"site_effects": True})
    allowed = by_site.change(rules={"site_sums": True})
    yield Remedy("violations: needs the rule", by_site, allowed, estimates(formula="cost ~ age + C(site)"))
    pooled = small.change(study={"leave_one_site_out": None})
    yield Remedy("messages: needs more people", pooled, pooled.fit("cost ~ age"), estimates())
    yield Remedy("study_rules: choose fewer terms", small, small.fit("cost ~ age"), estimates())
    wide = regress(
        "cost ~ age + sex + ward", rules={}, limits={"quorate.statistics.screening.procedure.MAX_NUMBERS": 4_000}
    )
    yield Remedy("procedure: choose fewer columns", wide, wide.fit("cost ~ age"), estimates(), "with `formula`")


def _list_of_extremes():
    task = {"formula": None, "target": "sick", "predictors": ["age", "dose"]}
    rows = overwrite(ROWS, [7], dose=60.0)
    fitted = regress("", task=task, rules={}, rows=rows, study={"describe": True})
    yield Remedy("remedies: a study with the program", fitted.change(**TRAINING), fitted, _describes_dose)

    # The outcome follows from the dose, but for two people near the boundary, who then carry their sites' Hessians.
    doses = np.random.default_rng(0).uniform(1, 9, len(ROWS)).round(3)
    rows = overwrite(ROWS.assign(dose=doses, sick=(doses > 5).astype(int)), [0], dose=5.004, sick=0)
    steep = regress("sick ~ age + dose", rules={}, rows=overwrite(rows, [1], dose=4.996, sick=1))
    for source in ("messages: set `ridge = 1.0`", "rounds: a changed recipe"):
        yield Remedy(source, steep, steep.change(program={"ridge": 1.0}), has_terms("dose"))

    # The product is small for all but one person, whose two factors are usual ones.
    rows = ROWS.assign(dose=ROWS.dose.where(IS_WOMAN, ROWS.dose / 1000).round(4))
    rows = rows.assign(days=ROWS.days.where(~IS_WOMAN, ROWS.days / 1000))
    crossed = regress("cost ~ age + dose * days", rules={}, rows=overwrite(rows, [0], dose=9.5, days=90.0))
    limited = crossed.change(task={"rows": {"dose": {"max": 9}}})
    yield Remedy("remedies: exclude extreme values", crossed, limited, estimates(), "in [task]")


def _describes_dose(trial, study):
    means = [row.cells[0].mean for row in study.cohort.rows if row.variable == "dose"]
    return len(means) == 1 and np.isclose(means[0], trial.rows.dose.mean())


def _list_of_outcomes():
    seldom = ROWS.assign(fell=np.where(ROWS.index.isin(FEW), "hard", np.where(ROWS.index % 2, "softly", "never")))
    two = regress("cost ~ age", rows=seldom).plan(outcomes=["cost", "fell"], events={"fell": "hard"})
    yield Remedy("plans: check `events`", two, two.change(plan={"events": {"fell": "softly"}}), estimates())
    yield Remedy("plans: remove it from `outcomes`", two, two.plan(events=None), estimates())
    alike = regress("sick ~ age", rules={}, rows=ROWS.assign(ill=(ROWS.sick != (ROWS.index == 0)).astype(int)))
    alike = alike.plan(outcomes=["sick", "ill"], events={"sick": 1, "ill": 1})
    yield Remedy("plans: remove one from `outcomes`", alike, alike.plan(events=None), estimates())
    far = regress("cost ~ age", rules={}, rows=overwrite(ROWS, [0], dose=1e7)).plan(outcomes=["cost", "dose"])
    yield Remedy("plans: exclude extreme values", far, far.change(plan={"rows": {"dose": {"max": 9}}}), estimates())


def _of_women(formula, rows, **changes):
    return regress(formula, rows=rows, task={"subgroup": {"sex": "f"}}, **changes).plan(subgroups=["sex"])


def _list_of_subgroups():
    of_women = estimates(pooled=lambda rows: rows[rows.sex == "f"])
    scarce = overwrite(ROWS, IS_WOMAN & (ROWS.ward == "c") & (ROWS.index > 12), ward="a")
    by_ward = _of_women("cost ~ age + ward", scarce)
    yield Remedy(
        "plans: leave that out of `formula`", by_ward, by_ward.change(task={"formula": "cost ~ age"}), of_women
    )
    crossed = by_ward.change(task={"subgroup": None}).fit("cost ~ age * sex + ward")
    yield Remedy("plans: fit an interaction", by_ward, crossed, estimates())
    healthy = _of_women("sick ~ age", overwrite(ROWS, IS_WOMAN & (ROWS.index > 8), sick=0))
    yield Remedy("plans: a study without `subgroup`", healthy, healthy.change(task={"subgroup": None}), _blames_sex)
    usual = _of_women("cost ~ age", overwrite(ROWS, IS_WOMAN & (ROWS.index > 3), cost=0.0))
    other = _of_women("dose ~ age", usual.rows)
    yield Remedy("plans: choose another outcome", usual, other, of_women)

    # One woman's dose is extreme only among the women.
    doses = ROWS.assign(dose=ROWS.dose.where(IS_WOMAN, (ROWS.dose * 1e6).round()))
    skewed = _of_women("cost ~ age + dose", overwrite(doses, ROWS.index[IS_WOMAN][:1], dose=5e6), rules={})
    limited = skewed.change(plan={"rows": {"dose": {"max": 4e6}}})
    yield Remedy("plans: limit skewed columns", skewed, limited, of_women)
    yield Remedy("plans: remove them from `terms`", skewed, _of_women("cost ~ age", skewed.rows, rules={}), of_women)

    twins = ROWS.assign(
        carer=np.where(
            (IS_WOMAN ^ (ROWS.index == ROWS.index[ROWS.ward == "c"][0])) & (ROWS.ward == "c")
            | (ROWS.ward != "c") & (ROWS.index % 2 == 0),
            "y",
            "n",
        )
    )
    two = _of_women("cost ~ age + ward", twins, rules={}).change(plan={"subgroups": ["sex", "carer"]})
    yield Remedy("plans: remove other terms", two, two.change(plan={"subgroups": ["sex"]}), of_women)


def _blames_sex(trial, study):
    return any(each.startswith("`sex` is left out, because") for each in study.regression.warnings)
