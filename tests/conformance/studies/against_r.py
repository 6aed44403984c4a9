"""Runs five generated studies as federations of processes, and compares them with R's `glm` and `coxph`.

`python -m tests.conformance.studies.against_r` needs Debian's r-cran-survival, and takes about three minutes.
"""

import re
import socket
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import tomli_w

from quorate.statistics.results import read_study
from tests.conformance.studies import ways
from tests.conformance.studies.generated import generate

SCRIPT = """
library(survival); library(splines)
rows <- read.csv("all.csv", na.strings = "")
show <- function(name, values) cat(name, sprintf("%.15g", values), "\\n")
fit <- {call}
show("estimates", coef(fit))
show("errors", sqrt(diag(vcov(fit))))
if (inherits(fit, "coxph")) {{
    show("hazards", cox.zph(fit, transform = "identity")$table[, "chisq"])
    show("concordance", fit$concordance["concordance"])
    show("risks", 1 - summary(survfit(fit, data.frame({profile})), times = 365)$surv)
}}
"""


def choose_studies():
    """Yield the first studies of three sites that R can fit without further packages."""
    wanted = [("linear", False), ("logistic", False), ("poisson", False), ("cox", False), ("cox", True)]
    for seed in range(200):
        case = generate(seed)
        kind = case.family, case.is_clustered
        if case.family == "cox" and (case.has_offset or case.is_clustered != ("start" in case.rows)):
            continue
        if kind in wanted and case.rows.site.nunique() in (3, 4) and "rcs" not in case.right:
            wanted.remove(kind)
            yield seed, case


def federate(folder, case):
    ways.write_sites(folder, case.rows)
    tables = case.build_recipe(min_cell=1, **({"risk_at": [365]} if case.family == "cox" else {}))
    recipe = ways.complete(tables, case.rows) | {"privacy": {"secure_aggregation": True}}
    (folder / "study.toml").write_text(tomli_w.dumps(recipe))
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    def start(line):
        command = [sys.executable, "-m", "quorate", "federation", *line.split()]
        with (folder / "log").open("a") as log:
            return subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)

    sites = [f"site-{number}" for number in range(recipe["workers"])]
    for line in [f"init net --name study --host localhost --port {port}", *(f"invite net {each}" for each in sites)]:
        start(line).wait()
    jobs = [start(f"serve study.toml --identity net --out run --address 127.0.0.1:{port}")]
    jobs += [start(f"join net/invitations/{each}.json study.toml --data {each}") for each in sites]
    try:
        assert not any(job.wait(300) for job in jobs), (folder / "log").read_text()
    finally:
        for job in jobs:
            job.kill()
    return read_study(folder / "run")


def fit_in_r(folder, case, profile):
    formula = case.build_recipe()["task"]["formula"].replace("C(", "factor(").replace("[", "c(").replace("]", ")")
    formula = re.sub(r"lower_bound=(\d+), upper_bound=(\d+)", r"Boundary.knots=c(\1, \2)", formula)
    if case.family == "cox":
        cluster = ", cluster = patient" if case.is_clustered else ""
        call = f'coxph({formula} + strata(site), rows, ties = "{case.ties}", eps = 1e-11{cluster})'
    else:
        family = {"linear": "gaussian", "logistic": "binomial"}.get(case.family, case.family)
        call = f"glm({formula}, {family}, rows, epsilon = 1e-14)"
    case.rows.to_csv(folder / "all.csv", index=False)
    script = SCRIPT.format(call=call, profile=", ".join(f"{name} = {value!r}" for name, value in profile.items()))
    printed = subprocess.check_output(["Rscript", "-"], input=script, cwd=folder, text=True)
    return {name: np.array(values, dtype=float) for name, *values in map(str.split, printed.splitlines())}


def main():
    for seed, case in choose_studies():
        with TemporaryDirectory() as folder:
            study = federate(Path(folder), case)
            expected = fit_in_r(Path(folder), case, study.regression.risk_profile)
        regression = study.regression
        found = {
            "estimates": [each.estimate for each in regression.coefficients],
            "errors": [each.std_error for each in regression.coefficients],
            "hazards": [each.statistic for each in regression.tests if each.test == "proportional hazards"],
            "concordance": [each.value for each in study.validations[0].pooled.measures.values()],
            "risks": [each.risk.value for each in regression.risks if each.site is not None],
        }
        errors = {name: np.abs(found[name] / values - 1).max() for name, values in expected.items()}
        print(
            seed, case.family, f"{case.left} ~ {case.right}:", *(f"{name} {each:.0e}" for name, each in errors.items())
        )
        assert max(errors.values()) < 1e-6


if __name__ == "__main__":
    main()
