"""Each kind of stored page, made from small inputs in which every text of a user is `name`."""

from __future__ import annotations

import base64
import json
from dataclasses import replace
from unittest.mock import patch

from quorate.analyses import attack_report
from quorate.analyses.advice import report as advice_report
from quorate.analyses.advice.goal import Goal
from quorate.analyses.advice.search import Advice, Outcome
from quorate.analyses.advice.strategies import AS_IT_IS, Strategy
from quorate.analyses.experiments import page as experiment_page
from quorate.analyses.leakage_report import Leakage
from quorate.analyses.privacy_audit import report as audit_report
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.report.figures import Picture
from quorate.runs.report.page import write_report
from quorate.runs.report.sketch import sketch
from quorate.runs.report.target import Target
from quorate.sites.officer import report as officer
from quorate.sites.officer import withdrawal
from quorate.volunteers import page as volunteers_page
from tests.analyses.experiments.made import experiment
from tests.analyses.privacy_audit.sample_findings import FACTS, FOUND
from tests.runs.report.runs import write_run
from tests.runs.report.sample_diagnosis import FOUND as DIAGNOSIS
from tests.runs.report.sample_federation import write_federation
from tests.runs.report.study.studies import make_study, write_study_run
from tests.sites.officer.homes import REFUSED, RULES, add, site_in


def run(name, folder):
    diagnosis = DIAGNOSIS | {"sentence": name, "why": name, "hint": name, "values": {name: 0.4, "a guess": 0.1}}
    facts = {"recipe": name, "diagnosis": diagnosis, "data_notes": [name], "ended_early": name}
    made = write_run(folder / name, n=2, steps=20, skipped={name: {"count": 1, "of": 9, "first": [name]}}, **facts)
    return write_report([made], folder / "page.html").read_text()


def federation(name, folder):
    write_federation(folder / name, number=3, readers={name: name}, with_trace=False)
    return write_report([folder / name], folder / "page.html").read_text()


def study(name, folder):
    made = write_study_run(folder / name, make_study(sites=2, terms=3, name=name), readers={name: name})
    return write_report([made], folder / "page.html").read_text()


def comparison(name, folder):
    states = [{}, {"status": "failed", "error": name}, {"status": "stopped"}, {"status": "running"}]
    runs = [write_run(folder / f"{name}{i}", steps=20, with_trace=False, **facts) for i, facts in enumerate(states)]
    leaks = [Leakage(FOUND | {"party": name}), *[Leakage(refused=name)] * 3]
    return write_report(runs, folder / "page.html", Target.parse("accuracy=0.3"), leaks).read_text()


def run_in_notebook(name, folder):
    return sketch([name, name], [{"step": i, "accuracy": i / 10, "test_loss": 1 / i} for i in (1, 2, 3)])


def _home(name, folder):
    site = site_in(folder, f"{RULES}[report]\norganisation = {json.dumps(name)}\n")
    add(site, name, purpose=name, columns=(name,), readers={name: name}, files={name: "0" * 64})
    add(site, f"{name}2", **REFUSED | {"why": name})
    return site.home


def officer_training(name, folder):
    return officer.write(_home(name, folder), name, to=folder / "page.html")[0].read_text()


def officer_year(name, folder):
    return officer.write(_home(name, folder), year=2026, to=folder / "page.html")[0].read_text()


def officer_withdrawal(name, folder):
    return withdrawal.write(_home(name, folder), "2026-05-01", name, folder / "page.html").read_text()


def advice(name, folder):
    outcomes = [
        Outcome(Strategy(title, None, {}, ""), status, {"time": cost, "bytes": 9 / cost}, 10, {"accuracy": 0.9}, name)
        for title, status, cost in ((name, "reached", 1.0), (AS_IT_IS, "reached", 2.0), (f"{name}2", "stopped", 3.0))
    ]
    found = Advice(Recipe(name, folder, 0, 4, {}), Goal(None, 10), True, "time", outcomes, 5, 30)
    return advice_report.write(found, folder / "page.html").read_text()


def attacks(name, folder):
    rows = {attack: {"mean": {"accuracy": 0.5}, name: {"accuracy": 0.9}} for attack in ("none", name)}
    return attack_report.write(name, {name: rows}, [name], folder / "page.html", "none", "mean", 1, 4).read_text()


def _experiment(name):
    return experiment({name: (0.9, 0.92, 0.88), "other": (0.5, 0.51, 0.49)}, optimizer__lr=[0.1, 1.0])


def sweep(name, folder):
    with patch.object(experiment_page, "plot_curves", lambda found: Picture("none", None, "")):
        return experiment_page.write(_experiment(name), name, folder / "page.html").read_text()


def sweep_in_notebook(name, folder):
    return experiment_page.render_notebook_html(_experiment(name))


def audit(name, folder):
    pixels = base64.b64encode(bytes(range(0, 240, 5))).decode()
    images = FOUND | {"party": name, "samples": {"shape": [3, 4, 4], "true": [pixels] * 2, "recovered": [pixels] * 2}}
    row = {name: name, "age": "51", "sex": "f"}
    rows = FOUND | {"target": name, "samples": {"rows": [[row, row | {"sex": "m"}]], "frequent": {"age": "51"}}}
    bound = {"name": name, "kind": "attack", "value": 0.6, "low": 0.55, "high": 0.7, "condition": name}
    first = audit_report.Column(name, [images, rows], FACTS, name, [bound])
    columns = [first, replace(first, title="changed", findings=[rows | {"leaks": False, "limit": 20.0}], bounds=())]
    return audit_report.write(name, columns, f"[privacy]\n# {name}", [name], folder / "page.html").read_text()


def volunteers(name, folder):
    row = {"name": name, "samples": 12.0, "share": 0.5, "state": "excluded", "reason": name}
    facts = {"round": 3, "rounds": 10, "seconds_left": 9.0, "accuracy": 0.5, "samples": 24.0, "loss": [(1, 2), (2, 1)]}
    rows = [row, row | {"state": "away", "reason": ""}]
    return volunteers_page.html({"name": name, "state": "running", "volunteers": rows, **facts}, name)


PAGES = (
    *(run, federation, comparison, run_in_notebook, officer_training, officer_year, officer_withdrawal),
    *(study, advice, attacks, sweep, sweep_in_notebook, audit, volunteers),
)
