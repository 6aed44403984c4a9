"""Real sites of 0.6 to 0.8 finish studies with today's server, and keep their homes when they are upgraded."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf
import tomli_w
from scipy import special
from sklearn.metrics import brier_score_loss, roc_auc_score

from quorate.core.version import VERSION
from quorate.network.identity import provisioning
from quorate.sites.queue.entries import Queue
from quorate.sites.site.site import Site
from quorate.statistics.results import read_study
from tests.released.old_code import make_environment

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]

SITES = ("north", "south", "west")
TODAY = "today"
FORMULA = "died ~ age + dose"
RECIPE = {
    "task": {"name": "table", "file": "stays.csv", "formula": FORMULA},
    "program": {"name": "regression"},
    "privacy": {"secure_aggregation": True},
    "study": {"folds": 2, "medians": True},
    "federation": {"reconnect": 0.02, "reconnect_most": 0.2},
    "plan": {
        "name": "Deaths",
        "file": "stays.csv",
        "outcomes": ["died"],
        "terms": ["age", "dose"],
        "folds": 2,
        "outputs": ["cohort", "medians"],
    },
}
PATIENCE = 600  # seconds, only against a run that hangs


class Hospitals:
    """A queue's server and three sites with default rules, each a process of some release."""

    def __init__(self, folder):
        self.folder = folder
        self.queue = Queue(folder / "queue")
        self.queue.folder.mkdir()
        self._processes = {}
        chance = np.random.default_rng(0)
        self.rows = pd.DataFrame({"age": chance.integers(30, 90, 450), "dose": chance.integers(0, 20, 450)})
        self.rows["died"] = chance.binomial(1, special.expit((self.rows.age - 60) / 15))
        provisioning.init(folder / "net", hosts=["127.0.0.1"])
        for number, name in enumerate(SITES):
            provisioning.invite(folder / "net", name)
            (folder / name).mkdir()
            self.rows[number :: len(SITES)].to_csv(folder / name / "stays.csv", index=False)
        (folder / "rules.toml").write_text('tasks = ["table"]\n')
        (folder / "study.toml").write_text(tomli_w.dumps(RECIPE))

    def serve(self, release):
        self._start("server", release, "serve queue --identity net --address 127.0.0.1:0 --control 127.0.0.1:0")
        found = self._wait_until(lambda: re.search(r"listens for clients at (\S+)\n", self._read_log("server")))
        for name in SITES:
            bundle = json.loads((self.folder / "net" / "invitations" / f"{name}.json").read_text())
            (self.folder / f"{name}.json").touch(0o600)
            (self.folder / f"{name}.json").write_text(json.dumps(bundle | {"addresses": [found[1]]}))

    def attend(self, release):
        for name in SITES:
            self._start(name, release, f"attend {name}.json --data {name} --rules rules.toml")

    def run_study(self, name, release):
        """Return a study for which each site asks once, and approves with the command of its release."""
        self.queue.submit(self.folder / "study.toml", name)
        self._wait_until(lambda: all(self._read_state(site, name) == "asked" for site in SITES))
        for site in SITES:
            subprocess.run(**self._describe_command(release, f"approve {site}-home {name} --by Ada"), check=True)
        self._wait_until(lambda: self._has_ended(name))
        for site in SITES:
            version = Site(self.folder / f"{site}-home").find_training(name).quorate
            assert version.startswith(VERSION if release == TODAY else release)
        return read_study(self.queue.run(name))

    def close(self):
        for name in list(self._processes):
            self._stop(name)
            print(f"{name}:\n{self._read_log(name)}")

    def _has_ended(self, name):
        entry = self.queue.find(name)
        assert entry.state != "failed", entry.why
        states = {self._read_state(site, name) for site in SITES}
        assert not states & {"asked", "refused", "failed"}
        return entry.state == "finished" and states == {"ended"}

    def _read_state(self, site, name):
        return next((each.state for each in Site(self.folder / f"{site}-home").trainings() if each.name == name), None)

    def _describe_command(self, release, line):
        environment = os.environ if release == TODAY else make_environment(release)
        words = [sys.executable, "-m", "quorate", "federation", *line.split()]
        return {"args": words, "cwd": self.folder, "env": {**environment, "XDG_STATE_HOME": str(self.folder)}}

    def _start(self, name, release, line):
        if name in self._processes:
            self._stop(name)
        with (self.folder / f"{name}.log").open("w") as log:
            command = self._describe_command(release, line)
            self._processes[name] = subprocess.Popen(**command, stdout=log, stderr=log, start_new_session=True)

    def _stop(self, name):
        process = self._processes.pop(name)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def _read_log(self, name):
        return (self.folder / f"{name}.log").read_text()

    def _wait_until(self, condition):
        end = time.monotonic() + PATIENCE
        while not (found := condition()):
            assert all(each.poll() is None for each in self._processes.values()), "a process has ended"
            assert time.monotonic() < end, "the study makes no progress"
            time.sleep(0.25)
        return found


@pytest.fixture
def hospitals(tmp_path):
    found = Hospitals(tmp_path)
    yield found
    found.close()


def assert_results(study, rows, is_grouped):
    fit = smf.logit(FORMULA, rows).fit(disp=False)
    assert [each.estimate for each in study.regression.coefficients] == pytest.approx(list(fit.params), rel=1e-5)
    assert [each.std_error for each in study.regression.coefficients] == pytest.approx(list(fit.bse), rel=1e-5)

    apparent, of_folds = study.validations
    auc = roc_auc_score(rows.died, fit.predict(rows))
    brier = brier_score_loss(rows.died, fit.predict(rows))
    assert apparent.pooled.measures["auc"].value == pytest.approx(auc, abs=0.02 if is_grouped else 0.002)
    assert apparent.pooled.measures["brier"].value == pytest.approx(brier, abs=0.01 if is_grouped else 1e-6)
    assert of_folds.design == "cross_validation"
    assert of_folds.pooled.measures["auc"].value == pytest.approx(auc, abs=0.04)  # the sites draw the folds
    for validation in study.validations:
        assert validation.pooled.note.startswith("approximate") == is_grouped
        assert any("version 0.6" in each for each in validation.warnings) == is_grouped

    median = next(row.cells[0].quartiles[1] for row in study.cohort.rows if row.variable == "age")
    assert median == pytest.approx(rows.age.median(), abs=2 if is_grouped else 0)
    assert any("quartiles are approximate" in each for each in study.cohort.notes) == is_grouped


@pytest.mark.slow
def test_sites_of_0_6_give_labelled_metrics_and_ask_once_when_they_are_upgraded(hospitals):
    hospitals.serve(TODAY)
    hospitals.attend("0.6")
    assert_results(hospitals.run_study("old", "0.6"), hospitals.rows, is_grouped=True)

    hospitals.attend(TODAY)
    assert_results(hospitals.run_study("new", TODAY), hospitals.rows, is_grouped=False)


@pytest.mark.promise
def test_sites_of_0_7_give_the_metrics_of_their_true_rows(hospitals):
    hospitals.serve(TODAY)
    hospitals.attend("0.7")
    assert_results(hospitals.run_study("old", "0.7"), hospitals.rows, is_grouped=False)


@pytest.mark.slow
def test_sites_of_0_8_give_the_metrics_of_their_true_rows(hospitals):
    hospitals.serve(TODAY)
    hospitals.attend("0.8")
    assert_results(hospitals.run_study("old", "0.8"), hospitals.rows, is_grouped=False)
