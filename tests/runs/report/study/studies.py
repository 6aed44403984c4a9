"""Studies to report on, made up but shaped like real ones."""

from __future__ import annotations

import math
from pathlib import Path

from quorate.statistics.results import (
    CalibrationBin,
    Cell,
    Coefficient,
    Cohort,
    CohortColumn,
    CohortRow,
    Estimate,
    Gain,
    Performance,
    Regression,
    Study,
    SurvivalCurve,
    Validation,
    write_study,
)
from tests.runs.report.runs import write_run


def around(value: float, half: float) -> Estimate:
    return Estimate(value=value, lower=value - half, upper=value + half)


def term(variable: str, ratio: float, error: float, category: str = "", reference: str = "") -> Coefficient:
    estimate = math.log(ratio)
    return Coefficient(
        term=f"{variable}[{category}]" if category else variable or "intercept",
        variable=variable,
        category=category,
        reference=reference,
        estimate=estimate,
        std_error=error,
        lower=estimate - 1.96 * error,
        upper=estimate + 1.96 * error,
        p_value=math.erfc(abs(estimate) / error / math.sqrt(2)),
    )


def performance(auc: float) -> Performance:
    measures = {"auc": around(auc, 0.04), "brier": around(0.15, 0.02), "sensitivity": around(0.8, 0.05)}
    return Performance(
        rows=1200,
        events=480,
        measures=measures,
        roc=tuple((i / 20, (i / 20) ** 0.25) for i in range(21)),
        calibration=tuple(
            CalibrationBin(rows=300, predicted=p, observed=around(p + 0.02, 0.05)) for p in (0.1, 0.4, 0.8)
        ),
    )


def make_study(sites: int = 4, terms: int = 3, name: str = "x") -> Study:
    """Return a study with every section, in which each text of a user holds `name`."""
    columns = (CohortColumn(), CohortColumn(outcome=name), *(CohortColumn(site=i) for i in range(sites)))
    rest = len(columns) - 1
    rows = (
        CohortRow(variable="", kind="rows", cells=(Cell(count=1200), *[Cell(count=300)] * rest)),
        CohortRow(variable=f"age {name}", kind="mean", cells=(Cell(mean=53.51, std=9.42),) * len(columns)),
        CohortRow(variable=f"age {name}", kind="missing", cells=(Cell(count=0, share=0.0),) * len(columns)),
        CohortRow(
            variable=f"sex {name}",
            kind="category",
            category=name,
            cells=(Cell(count=726, share=0.605), *[Cell()] * rest),
        ),
    )
    coefficients = (
        term("", 0.1, 0.5),
        term(f"age {name}", 1.03, 0.01),
        term(name, 4.0, 0.2, f"male {name}", f"female {name}"),
        Coefficient(term=f"twice {name}", variable=f"twice {name}", estimate=None, note=f"collinear with `{name}`"),
        *(term(f"{name} {i}", 1.1 ** (i % 15 - 7), 0.1 + i / 200) for i in range(terms - 3)),
    )
    by_site = {i: performance(0.7 + i % 5 / 20) for i in range(sites - 1)} | {sites - 1: Performance(note=name)}
    gains = {i: Gain(measure="auc", difference=around(0.02, 0.03), verdict="can't tell") for i in range(sites)}
    curve = SurvivalCurve(
        label=name,
        times=(0, 100, 200, 300),
        survival=(Estimate(value=1), around(0.8, 0.05), around(0.6, 0.08), around(0.5, 0.1)),
        at_risk=(1200, 900, 450, None),
    )
    return Study(
        sites={i: f"{name} site {i}" for i in range(sites)},
        target=name,
        event=name,
        time=name,
        units={f"age {name}": "mg"},
        cohort=Cohort(columns=columns, rows=rows, min_cell=5, notes=(name,)),
        survival=(curve,),
        regression=Regression(
            family="logistic",
            coefficients=coefficients,
            rows=1200,
            events=480,
            log_likelihood=-500.0,
            iterations=6,
            converged=True,
            method=f"Fitted to {name}.",
            warnings=(f"`{name}` separates the outcomes",),
        ),
        validations=(
            Validation(design="apparent", threshold=0.5, pooled=performance(0.9)),
            Validation(design="leave_one_site_out", pooled=performance(0.8), by_site=by_site, gains=gains),
        ),
    )


def write_study_run(folder: Path, study: Study, **facts: object) -> Path:
    """Write the folder of a run with a study; by default, of a regression."""
    write_run(
        folder,
        n=2,
        steps=10,
        with_trace=False,
        **{"program": "regression", "workload": "regression", "federated": True} | facts,
    )
    write_study(folder, study)
    return folder
