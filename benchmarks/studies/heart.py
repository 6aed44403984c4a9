"""A study of four hospitals, run as in the manual, compared with an analysis of the pooled rows.

The files and commands are read from `docs/studies.md`: a server without data and four clients are processes with secure
aggregation. The data are the UCI heart disease tables of A. Janosi, W. Steinbrunn, M. Pfisterer and R. Detrano
(CC BY 4.0), in `heart/` of the data folder. `--quick` does the same.

Reading: A server and four clients run the study as the manual describes it. An error is the difference from pandas,
statsmodels or scikit-learn on the pooled rows. SD is the column's standard deviation.

The study rounds some values, for privacy or for display, and these have the larger errors. Cells that it withholds are
not compared.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import socket
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pandas as pd
import statsmodels.api as sm
from sklearn.metrics import roc_auc_score

from benchmarks.support.figures import data_folder, figure, run, skip
from benchmarks.support.paths import ROOT
from quorate.statistics.results import Study, read_study

PAGE = ROOT / "docs" / "studies.md"
SECONDS = 600


def find_free_port() -> int:
    """Return a port of this machine that is not in use."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def follow_manual(folder: Path, data: Path) -> int:
    """Write the page's files and type its commands; return the number of commands after the certificates."""
    page = PAGE.read_text()
    for text, name in re.findall(r"```toml\n(# (\w+\.toml)\n.*?)```", page, re.DOTALL):
        (folder / name).write_text(text.replace("folds = 5", "leave_one_site_out = true"))
    lines = [line for block in re.findall(r"```sh\n(.*?)```", page, re.DOTALL) for line in block.splitlines()]
    last = max(number for number, line in enumerate(lines) if line.startswith("quorate federation invite"))
    environment = os.environ | {"OMP_NUM_THREADS": "1", "QUORATE_DATA": str(data)}
    running = list[subprocess.Popen[bytes]]()
    try:
        for line in lines:
            words = shlex.split(line.replace("$QUORATE_DATA", shlex.quote(str(data))), comments=True)
            if words[1:3] == ["federation", "init"]:
                words += ["--port", str(find_free_port()), "--control-port", str(find_free_port())]
            command = [sys.executable, "-m", *words] if words[0] == "quorate" else words
            running.append(subprocess.Popen(command, cwd=folder, env=environment, stdout=sys.stderr))
            if words[1:3] not in (["federation", "serve"], ["federation", "join"]):
                assert not any(each.wait(SECONDS) for each in running), f"`{line}` or a command before it has failed"
        assert not any(each.wait(SECONDS) for each in running), "the federation has failed"
    finally:
        for each in running:
            each.kill()
    return len(lines) - last - 1


def read_pooled(folder: Path, study: Study) -> pd.DataFrame:
    """Return the rows of all hospitals, read by pandas with the names and codes of `site.toml`."""
    mapping = tomllib.loads((folder / "site.toml").read_text())
    parts = [
        pd.read_csv(next((folder / site).glob("*.data")), names=mapping["header"], na_values="?").assign(site=site)
        for site in study.sites.values()
    ]
    rows = pd.concat(parts, ignore_index=True)
    for name, settings in mapping["columns"].items():
        rows[name] = rows[name].mask(rows[name].isin([float(each) for each in settings.get("missing", ())]))
        if "values" in settings:
            rows[name] = rows[name].map({float(code): text for code, text in settings["values"].items()})
    return rows


def compare_cohort(study: Study, rows: pd.DataFrame) -> Iterator[tuple[str, float]]:
    """Yield the kind of each number of the cohort's table, and its difference from that of pandas."""
    assert study.cohort is not None
    for place, column in enumerate(study.cohort.columns):
        chosen = rows if column.site is None else rows[rows["site"] == study.sites[column.site]]
        chosen = chosen if column.outcome is None else chosen[chosen[study.target] == column.outcome]
        for row in study.cohort.rows:
            cell, values = row.cells[place], chosen.get(row.variable)
            if row.kind == "mean" and cell.mean is not None and cell.std is not None:
                kind = "rounded means" if cell.count is None else "means"
                yield kind, max(abs(cell.mean - values.mean()), abs(cell.std - values.std())) / values.std()
            elif row.kind != "mean" and cell.count is not None:
                counted = values.isna() if row.kind == "missing" else values == row.category
                yield "counts", abs(cell.count - (len(chosen) if row.kind == "rows" else int(counted.sum())))


def build_design(study: Study, complete: pd.DataFrame) -> Any:
    """Return the design matrix (n, terms) in the order of the study's coefficients."""
    assert study.regression is not None
    columns = [
        complete[each.variable] == each.category
        if each.category
        else complete.get(each.variable, np.ones(len(complete)))
        for each in study.regression.coefficients
    ]
    return np.column_stack(columns).astype(float)


def main() -> None:
    """Run the study, and compare its results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="the same")
    parser.parse_args()
    data = data_folder()
    if data is None or not (data / "heart").is_dir():
        skip("QUORATE_DATA names no folder with heart/")
        return
    with TemporaryDirectory() as name:
        folder = Path(name)
        commands = follow_manual(folder, data.resolve())
        study, page = read_study(folder / "run"), (folder / "run" / "report.html").read_text()
        assert study is not None
        assert study.regression is not None
        rows = read_pooled(folder, study)
        predictors = tomllib.loads((folder / "study.toml").read_text())["task"]["predictors"]

    def record(row: str, value: float, target: float | None = None) -> None:
        place = {"table": f"{len(rows)} patients", "row": row, "text": f"{value:.3g}"}
        figure(row, float(f"{value:.3g}"), target, at_least=False, **place)

    record("commands typed, once the certificates are issued", commands, 8)
    record("rounds of Newton's method to fit the regression", study.regression.iterations, 10)
    differences = pd.DataFrame(compare_cohort(study, rows), columns=["kind", "difference"]).groupby("kind")[
        "difference"
    ]
    for kind, found in differences:
        unit, target = {"counts": ("", 0.0), "means": (", in SD", 1e-6), "rounded means": (", in SD", None)}[kind]
        record(f"cohort table: largest error of {len(found)} {kind}{unit}", found.max(), target)

    complete = rows.dropna(subset=predictors)
    x, y = build_design(study, complete), (complete[study.target] == study.event).to_numpy(float)
    fit, terms = sm.Logit(y, x).fit(disp=False, tol=1e-12), study.regression.coefficients
    for title, ours, theirs in (
        ("coefficients", [each.estimate for each in terms], fit.params),
        ("standard errors", [each.std_error for each in terms], fit.bse),
    ):
        record(f"largest relative error of {len(terms)} {title}", np.abs(np.array(ours) / theirs - 1).max(), 1e-6)
    printed = [
        float(each)
        for each in re.findall(r"<td>([\d.]+) \(", page.split("<h2>Odds ratios")[1].split("</table>")[0])
        if each != "1"
    ]
    record("largest relative error of a printed odds ratio", np.abs(printed / np.exp(fit.params[1:]) - 1).max(), 0.05)

    validation = next(each for each in study.validations if each.design == "leave_one_site_out")
    predicted, errors, aucs = np.empty(len(y)), [], []
    for number, site in study.sites.items():
        own = (complete["site"] == site).to_numpy()
        predicted[own] = sm.Logit(y[~own], x[~own]).fit(disp=False).predict(x[own])
        if (auc := validation.by_site[number].measures.get("auc")) is not None:
            aucs.append(roc_auc_score(y[own], predicted[own]))
            errors.append(abs(auc.value - aucs[-1]))
    pooled = validation.pooled.measures["auc"].value
    record("leave-one-site-out AUC", pooled)
    record("error of the leave-one-site-out AUC", abs(pooled - np.mean(aucs)), 0.002)
    record(f"largest error of {len(errors)} sites' own AUCs, some of them rounded", max(errors), 0.002)


if __name__ == "__main__":
    run(main)
