"""Twelve textbook analyses within approved plans, at four sites with default rules, compared with R.

A queue and four sites run as processes. `textbook.toml` lists the analyses, and `textbook.R` prepares the tables and
fits the pooled rows. It needs `Rscript` with survival, sandwich and jsonlite, and three files in `textbook/` of the
data folder: `data/IST.rda` of the CRAN package RESIDE, and `data/NMES1988.rda` and `data/CPS1988.rda` of AER.
`--quick` runs one analysis.

Reading: Four sites with default rules run twelve analyses. Each table has one approved plan, and each analysis consists
of a model and two refinements of it. R fits the same models to the pooled rows of the plan's people, who are those with
values in all of its columns. It stratifies Cox models by site.

A model comes back "as asked" if three things hold. It has all of R's coefficients. These and their standard errors are
within 1e-5 standard errors of R's. And each requested point of a curve or risk is shown, and is within 0.03 of R's. The
second table quotes what the study says where that fails.

The rate of infections takes its offset from the start-stop rows. If the same plan also had a column of days, the sites
would ask for a second approval.

The tables are the International Stroke Trial (`ist`; Sandercock, Niewada and Czlonkowska, doi:10.7488/ds/104, ODC-By),
`lung`, `cgd` and `flchain` of T. Therneau's R package survival, and `NMES1988` (Deb and Trivedi 1997) and `CPS1988`
(Bierens and Ginther 2001) of the R package AER. The sites are groups of countries (`ist`), groups of hospitals (`lung`,
`cgd`), or regions (`nmes`, `cps`). `flchain` has no centres, so it is divided by the year of the sample.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import time
import tomllib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import numpy as np
import polars as pl
import tomli_w

from benchmarks.studies.heart import find_free_port
from benchmarks.support.figures import data_folder, figure, run, skip
from quorate.sites.home.site import Site
from quorate.sites.queue.entries import Queue
from quorate.statistics.results import Study, read_study

SITES = ("site-1", "site-2", "site-3", "site-4")
RULES = 'tasks = ["table"]\napprove = "rules"\n'
SECONDS = 600  # for one study
MAX_COEFFICIENT_ERROR = 1e-5  # in standard errors
MAX_CURVE_ERROR = 0.03


@dataclass(frozen=True)
class Analysis:
    """An entry of `textbook.toml`. The `models` are right sides of formulas, and `study` is the recipe's [study]."""

    title: str
    table: str
    family: str
    outcome: str
    models: list[str]
    source: str = ""
    subgroup: dict[str, str] = field(default_factory=dict)
    study: dict[str, Any] = field(default_factory=dict)


class Comparison(NamedTuple):
    """How a study differs from R. `problem` is "" if it has come back as asked; errors are None if not compared."""

    problem: str
    rows: int | None = None
    coefficient_error: float | None = None
    curve_error: float | None = None

    @property
    def has_equal_coefficients(self) -> bool:
        """Whether the model is R's, whatever its curves and risks are."""
        return self.coefficient_error is not None and self.coefficient_error <= MAX_COEFFICIENT_ERROR


def read_analyses() -> list[Analysis]:
    """Return the twelve analyses."""
    return [Analysis(**each) for each in tomllib.loads(Path(__file__).with_suffix(".toml").read_text())["analysis"]]


def call_r(*arguments: str | Path, request: object = None) -> str:
    """Run `textbook.R`, and return what it prints."""
    command = ["Rscript", Path(__file__).with_suffix(".R"), *arguments]
    return subprocess.check_output(command, input=json.dumps(request), text=True, env=os.environ | {"LC_ALL": "C"})


def write_tables(data: Path, folder: Path) -> None:
    """Write the pooled tables into a folder, and each site's rows into a subfolder."""
    call_r("tables", data, folder)
    for path in folder.glob("*.csv"):
        rows = pl.read_csv(path, infer_schema=False)
        for number, site in enumerate(SITES, 1):
            (folder / site).mkdir(exist_ok=True)
            rows.filter(site=str(number)).drop("site").write_csv(folder / site / path.name)


def build_plan(table: str) -> dict[str, Any]:
    """Return the plan that covers all analyses of a table."""
    analyses = [each for each in read_analyses() if each.table == table]
    plan = {
        "name": table,
        "file": f"{table}.csv",
        "outcomes": list(dict.fromkeys(each.outcome for each in analyses)),
        "terms": [model for each in analyses for model in each.models],
        "subgroups": [column for each in analyses for column in each.subgroup],
    }
    for analysis in analyses:
        plan |= {key: value for key, value in analysis.study.items() if key in ("times", "risk_at")}
    if table == "cgd":
        plan["person"] = "id"
    return plan


def format_recipe(analysis: Analysis, model: str) -> str:
    """Return the recipe of one model within its table's plan."""
    task: dict[str, Any] = {"name": "table", "formula": f"{analysis.outcome} ~ {model}"}
    if analysis.subgroup:
        task["subgroup"] = analysis.subgroup
    recipe = {
        "plan": build_plan(analysis.table),
        "task": task,
        "program": {"name": "regression", "family": analysis.family},
        "study": analysis.study,
        "privacy": {"secure_aggregation": True},
    }
    return tomli_w.dumps(recipe)


def start_command(folder: Path, line: str) -> subprocess.Popen[bytes]:
    """Start a command of `quorate federation`."""
    command = [sys.executable, "-m", "quorate", "federation", *line.split()]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "XDG_STATE_HOME": str(folder / "state")}
    return subprocess.Popen(command, cwd=folder, env=environment, stdout=sys.stderr)


def run_command(folder: Path, line: str) -> None:
    """Run a command of `quorate federation` to its end."""
    status = start_command(folder, line).wait(SECONDS)
    assert not status, f"`{line}` has failed"


@contextmanager
def serve_sites(folder: Path, sites: Sequence[str] = SITES) -> Iterator[None]:
    """Keep a queue and its sites running on this machine."""
    port = find_free_port()
    control = find_free_port()
    (folder / "rules.toml").write_text(RULES)
    (folder / "queue").mkdir()
    run_command(folder, f"init net --name textbook --host 127.0.0.1 --port {port} --control-port {control}")
    lines = [f"serve queue --identity net --address 127.0.0.1:{port} --control 127.0.0.1:{control}"]
    for site in sites:
        run_command(folder, f"invite net {site}")
        lines.append(f"attend net/invitations/{site}.json --data {site} --rules rules.toml --home {site}-home")
    processes = [start_command(folder, line) for line in lines]
    try:
        yield
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait()


def conduct_study(folder: Path, name: str, recipe: str, approvals: Counter[str]) -> Study | str:
    """Submit a recipe, and approve and count whatever a site asks. Return the results, or why there are none."""
    queue = Queue(folder / "queue")
    path = folder / f"{name}.toml"
    path.write_text(recipe)
    queue.submit(path)
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline:
        time.sleep(0.5)
        entry = queue.find(name)
        if entry.state == "finished":
            return read_study(queue.run(name)) or "no results"
        if entry.state == "failed" or "refused by" in entry.why:
            return entry.why
        for site in SITES:
            for training in Site(folder / f"{site}-home").trainings():
                if training.name == name and training.is_waiting:
                    approve(folder, site, training.id)
                    approvals[site] += 1
    raise TimeoutError(f"`{name}` has not ended: {queue.find(name).why}")


def approve(folder: Path, site: str, training: str) -> None:
    """Approve a study as a site's operator, and give the site time to notice it."""
    run_command(folder, f"approve {site}-home {training}")
    for _ in range(60):
        if not Site(folder / f"{site}-home").find_training(training).is_waiting:
            return
        time.sleep(0.5)


def compare_with_r(folder: Path, analysis: Analysis, model: str, study: Study | str) -> Comparison:
    """Compare a study's coefficients, curves and risks with those of the pooled rows."""
    if isinstance(study, str):
        return Comparison(study)
    regression = study.regression
    assert regression is not None
    table = pl.read_csv(folder / f"{analysis.table}.csv", infer_schema=False)
    plan = build_plan(analysis.table)
    named = re.findall(r"\w+", " ".join([*plan["outcomes"], *plan["terms"], *plan["subgroups"]]))
    curves = {each.label if place else "all": each for place, each in enumerate(study.survival) if each.times}
    risks = [each for each in regression.risks if each.site is None]
    request = {
        "table": analysis.table,
        "family": analysis.family,
        "formula": f"{analysis.outcome} ~ {model}",
        "complete": [name for name in table.columns if name in named],
        "subgroup": analysis.subgroup,
        "curves_by": analysis.study.get("curves_by"),
        "curves": {label: each.times for label, each in curves.items()},
        "risk_at": [each.time for each in risks],
        "profile": regression.risk_profile,
    }
    expected = json.loads(call_r("fit", folder, request=request))

    # R names and orders terms in another way, so they are paired by size.
    ours = sorted((each.estimate, each.std_error) for each in regression.coefficients if each.estimate is not None)
    theirs = np.array(sorted(expected["coefficients"]))
    if len(ours) != len(theirs):
        return Comparison(quote_reason(study, "` is left out|merged|counted with"), regression.rows)
    coefficient_error = float((np.abs(np.array(ours) - theirs) / theirs[:, 1:]).max())
    shares = [point.value for each in curves.values() for point in each.survival]
    shares += [each.risk.value for each in risks]
    curve_error = float(np.abs(np.subtract(shares, expected["shares"])).max()) if shares else None

    problem = ""
    if coefficient_error > MAX_COEFFICIENT_ERROR or (curve_error or 0) > MAX_CURVE_ERROR:
        problem = "differs from R"
    elif len(risks) < len(analysis.study.get("risk_at", ())):
        problem = quote_reason(study, "no risk|risk .*withheld")
    elif "curves_by" in analysis.study:
        whole = [each for each in curves.values() if set(each.times) >= set(analysis.study["times"])]
        if len(whole) <= table[analysis.study["curves_by"]].n_unique():
            problem = quote_reason(study, "Withheld|no curve")
    return Comparison(problem, regression.rows, coefficient_error, curve_error)


def quote_reason(study: Study, pattern: str) -> str:
    """Return the first of a study's warnings and notes that matches a pattern."""
    assert study.regression is not None
    texts = [*study.regression.warnings, *study.notes, *(each.note for each in study.survival)]
    return next((each for each in texts if re.search(pattern, each)), "gives no reason")


def record_analysis(analysis: Analysis, comparisons: Sequence[Comparison]) -> None:
    """Record an analysis's row of the table, and what its first changed model says."""
    row = f"`{analysis.table}`, {analysis.family.capitalize()}: {analysis.title}"
    columns = {
        "rows": ([each.rows for each in comparisons], "{:,}"),
        "models as asked": ([sum(not each.problem for each in comparisons)], "{} of 3"),
        "largest error of a coefficient": ([each.coefficient_error for each in comparisons], "{:.0e}"),
        "of a curve or risk": ([each.curve_error for each in comparisons], "{:.3f}"),
    }
    for column, (values, form) in columns.items():
        value = max((each for each in values if each is not None), default=None)
        text = "-" if value is None else form.format(value)
        figure(f"{row}: {column}", value, table="analysis", row=row, column=column, text=text)
    problem = next((each.problem for each in comparisons if each.problem), "")
    if problem:
        figure(f"{row}: message", None, table="not as asked", row=row, column="the study says", text=problem)


def main() -> None:
    """Run all analyses in one federation."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="only the first analysis of `lung`")
    is_quick = parser.parse_args().quick
    data = data_folder()
    if data is None or not (data / "textbook").is_dir() or not shutil.which("Rscript"):
        skip("needs Rscript, and a QUORATE_DATA with textbook/")
        return
    analyses = read_analyses()
    if is_quick:
        analyses = [each for each in analyses if each.table == "lung"][:1]
    approvals = {each.table: Counter[str]() for each in analyses}
    as_asked = 0
    equal = 0
    with TemporaryDirectory() as name:
        folder = Path(name)
        write_tables(data / "textbook", folder)
        with serve_sites(folder):
            for number, analysis in enumerate(analyses, 1):
                comparisons = []
                for step, model in enumerate(analysis.models, 1):
                    recipe = format_recipe(analysis, model)
                    study = conduct_study(folder, f"study-{number}-{step}", recipe, approvals[analysis.table])
                    comparisons.append(compare_with_r(folder, analysis, model, study))
                record_analysis(analysis, comparisons)
                as_asked += not any(each.problem for each in comparisons)
                equal += all(each.has_equal_coefficients for each in comparisons)
    table = f"{len(analyses)} analyses"
    row = "analyses whose three models all have R's coefficients"
    figure(row, equal, table=table, row=row)
    row = "analyses that come back as asked, with each point of their curves and risks"
    figure(row, as_asked, None if is_quick else 10, table=table, row=row)
    row = "most approvals by one site for one table"
    most = max(each[site] for each in approvals.values() for site in SITES)
    figure(row, most, 1, at_least=False, table=table, row=row)


if __name__ == "__main__":
    run(main)
