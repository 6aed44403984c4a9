"""Remedies of studies whose settings don't fit their columns."""

import numpy as np

from tests.statistics.remedies.goals import estimates, has_curve, has_terms
from tests.statistics.remedies.trials import ROWS, Remedy, overwrite, regress

LINEAR = regress("cost ~ age")
LOGISTIC = regress("sick ~ age")
COX = regress("Surv(days, sick) ~ age")
COUNTS = regress("calls ~ age", program={"family": "poisson"})
COX_BY_KEYS = LOGISTIC.change(task={"time": "days"})
RATES = COUNTS.change(task={"time": "days"})
OFFSET = COUNTS.fit("calls ~ age + offset(log(days))")
AS_RATES = estimates(formula="calls ~ age + offset(log(days))")
AS_COX = estimates(formula="Surv(days, sick) ~ age")
CODED = ROWS.assign(stage=np.arange(len(ROWS)) // 3 % 3 + 1)
AS_CATEGORY = '[columns.stage]\nkind = "category"'


def refuse(source, trial, goal=None, **changes):
    """Return the remedy of a trial that works until it is changed."""
    return Remedy(source, trial.change(**changes), trial, goal or estimates())


def list_remedies():
    yield from _list_of_program()
    yield from _list_of_family()
    yield from _list_of_sizes()
    yield from _list_of_study()
    yield from _list_of_values()


def _list_of_program():
    yield refuse("programs/regression: `cohort`", LINEAR, program={"cohort": 7})
    one_site = LINEAR.change(rows=ROWS.assign(site=0))
    yield refuse("programs/regression: `site_effects`", one_site, program={"site_effects": True})
    yield refuse("plan: `leave_one_site_out`", one_site, study={"leave_one_site_out": True})
    yield refuse("design: ridge = 1.0", LINEAR.change(program={"ridge": 1.0}), has_terms("age"), program={"ridge": -1})
    yield refuse("design: max_rounds = 50", LINEAR.change(program={"max_rounds": 50}), program={"max_rounds": 1})
    yield refuse("design: leave out `site_effects`", COX, program={"site_effects": True})
    yield refuse("design: `ties`", LINEAR, program={"ties": "breslow"})
    yield refuse("design: out of `reference`", LINEAR, program={"reference": {"site": "a"}})
    by_stage = regress("cost ~ age + stage", rows=CODED, program={"reference": {"stage": 2}})
    goal = estimates("stage[1]", formula="cost ~ age + C(stage)")
    yield Remedy("design: if they are codes", by_stage, by_stage.change(site_file=AS_CATEGORY), goal)
    by_ward = regress('cost ~ age + C(ward, Treatment("b"))')
    yield refuse("design: leave out one of them", by_ward, program={"reference": {"ward": "c"}})
    yield refuse("design: leave out one of them", OFFSET, task={"time": "dose"})

    noise = {"noise_multiplier": 1.0, "clip_norm": 1.0}
    yield refuse("checks: leave out differential privacy", LINEAR, privacy=noise)
    masked = LINEAR.change(privacy={"secure_aggregation": True, "min_clients": 3})
    yield refuse("checks: secure_aggregation = true", masked, privacy={"secure_aggregation": "encrypted_proofs"})
    yield refuse("checks: at least {} sites", masked, program={"cohort": 2})


def _list_of_family():
    logged = regress("log(cost) ~ age", program={"family": "linear"})
    yield refuse('design: family = "linear" in', logged, program={"family": "poisson"})
    compared = regress("I(sick > 0) ~ age", program={"family": "logistic"})
    yield Remedy("design: write the column alone", compared, LOGISTIC.change(task={"event": 1}), estimates())
    of_amounts = OFFSET.change(site_file='[columns.calls]\nkind = "number"')
    yield refuse('design: family = "poisson", "logistic"', of_amounts, program={"family": None})

    by_name = regress("ward ~ age", rows=ROWS.assign(event=(ROWS.ward == "c").astype(int)))
    goal = estimates(formula="event ~ age")
    yield Remedy("design: name one class", by_name, by_name.change(task={"event": "c"}), goal, "`event` in [task]")
    planned = by_name.plan()
    yield Remedy("design: name one class", planned, by_name.plan(events={"ward": "c"}), goal, "`events` in [plan]")
    joined = by_name.change(site_file='[columns.ward]\nvalues = {a = "0", b = "0", c = "1"}')
    yield Remedy("design: write values =", by_name, joined, goal)
    yield refuse("design: family = {} in [program] takes", COUNTS, program={"family": None})

    of_numbers = LINEAR.change(program={"family": "logistic"})
    yield Remedy("design: family = {}$", of_numbers, of_numbers.change(program={"family": "linear"}), estimates())
    yield Remedy("design: another outcome", of_numbers, of_numbers.fit("sick ~ age"), estimates())
    untimed = LOGISTIC.change(program={"family": "cox"})
    yield Remedy('design: time = "days"', untimed, untimed.change(task={"time": "days"}), AS_COX)
    yield Remedy("design: write Surv(days", untimed.plan(), untimed.plan().fit("Surv(days, sick) ~ age"), AS_COX)
    timed = COX_BY_KEYS.change(program={"family": "logistic"})
    yield Remedy("design: leave out the time", timed, timed.change(task={"time": None}), estimates())
    yield Remedy('design: write family = "cox"', timed, timed.change(program={"family": "cox"}), AS_COX)
    yield refuse('design: family = "poisson"$', RATES, AS_RATES, program={"family": "linear"})


def _list_of_sizes():
    wide = regress("cost ~ age + ward")
    listed = wide.change(task={"formula": None, "target": "cost", "predictors": ["age", "ward"]})
    limits = {
        "design": {"quorate.statistics.inputs.design.MAX_TERMS": 3},
        "fit": {"quorate.statistics.regression.fit.MAX_NUMBERS": 9},
    }
    for file, limit in limits.items():
        source = f"{file}: choose fewer columns"
        yield Remedy(source, wide.change(limits=limit), LINEAR.change(limits=limit), estimates(), "with `formula`")
        fewer = listed.change(limits=limit, task={"predictors": ["age"]})
        yield Remedy(source, listed.change(limits=limit), fewer, estimates(formula="cost ~ age"), "`predictors` in")
    small = LINEAR.change(limits=limits["fit"])
    yield refuse("fit: remove `leave_one_site_out`", small, study={"leave_one_site_out": True})
    folded = small.change(study={"folds": 5})
    yield Remedy("fit: lower {}", folded, small.change(study={"folds": 2}), estimates(), "`folds` in [study]")
    fewer = small.change(study={"folds": 2}).plan(folds=2)
    yield Remedy("fit: lower {}", folded.plan(folds=5), fewer, estimates(), "`folds` in [plan] and [study]")


def _list_of_study():
    yield refuse("details: leave it out", LOGISTIC, study={"risk_at": [50]})
    yield refuse("catalog: `units`", regress("cost ~ sex"), has_terms("sex[m]"), study={"units": {"age": "year"}})

    curves = LOGISTIC.change(study={"times": [50]})
    yield Remedy("survival: name the time as", curves, curves.fit("Surv(days, sick) ~ age"), has_curve())
    yield Remedy("survival: remove the setting", curves, LOGISTIC, estimates())
    by_keys = curves.change(task={"formula": None, "target": "sick", "predictors": ["age"]})
    yield Remedy('survival: time = "..."', by_keys, by_keys.change(task={"time": "days", "event": 1}), has_curve())
    by_stage = regress("Surv(days, sick) ~ age + stage", rows=CODED, study={"curves_by": "stage"})
    yield Remedy("survival: write C({})", by_stage, by_stage.fit("Surv(days, sick) ~ age + C(stage)"), has_curve("1"))
    yield Remedy('survival: kind = "category"', by_stage, by_stage.change(site_file=AS_CATEGORY), has_curve("1"))

    rooms = ROWS.assign(room=[f"r{each // 3 % 12}" for each in range(len(ROWS))])
    by_room = LINEAR.change(rows=rooms, study={"describe_by": "room"})
    main_ones = by_room.change(task={"categories": {"room": ["r0", "r1"]}})
    yield Remedy("cohort_groups: list the main ones", by_room, main_ones, _has_table_by_group, "[task.categories]")

    rates = RATES.change(task={"time": None}).fit("Surv(days, sick) ~ age").plan()
    goal = estimates(formula="sick ~ age + offset(log(days))")
    yield Remedy("plan_tests: {above = 0}", rates, rates.plan(rows={"days": {"above": 0}}), goal)
    divided = LINEAR.change(rows=CODED).plan(subgroups=["stage"])
    yield Remedy('plan_tests: write "C(', divided, divided.plan(subgroups=["C(stage)"]), estimates())
    yield Remedy("plan_tests: a threshold", divided, divided.plan(subgroups=["I(stage >= 2)"]), estimates())


def _has_table_by_group(trial, study):
    return {"r0", "r1"} <= {each.group for each in study.cohort.by_group.columns}


def _list_of_values():
    negative = COUNTS.change(rows=overwrite(ROWS, range(6), calls=-1))
    counts = {"calls": {"min": 0}}
    yield Remedy("fit: select the counts", negative, negative.change(task={"rows": counts}), estimates(), "in [task]")
    yield Remedy("fit: select the counts", negative.plan(), negative.plan(rows=counts), estimates(), "in [plan]")
    yield Remedy('fit: family = "linear"', negative, negative.change(program={"family": "linear"}), estimates())
    with_rules = negative.change(rules={})
    yield Remedy("messages: `{min = 0}`", with_rules, with_rules.change(task={"rows": counts}), estimates())

    gaps = ROWS.assign(dose=ROWS.dose.where(ROWS.sex == "f"), days=ROWS.days.where(ROWS.sex == "m"))
    incomplete = regress("cost ~ age + dose + days", rows=gaps)
    yield Remedy("fit: remove columns with many", incomplete, incomplete.fit("cost ~ age"), estimates(), "`formula`")
    counted = ROWS.assign(calls=ROWS.calls.where(ROWS.sex == "m", 0), days=ROWS.days.where(ROWS.sex == "f", 0))
    without_exposure = RATES.change(rows=counted, study={"min_cell": 1})
    other = without_exposure.fit("visits ~ age")
    goal = estimates(formula="visits ~ age + offset(log(days))", pooled=lambda rows: rows[rows.days > 0])
    yield Remedy("fit: check the outcome", without_exposure, other, goal)
