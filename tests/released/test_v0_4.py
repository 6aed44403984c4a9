"""Files of version 0.4 open today: interrupted runs, a regression, a site's privacy account, a loop's checkpoint.

`v0_4/make_samples.py` has made them with the code of that version. `own_parts.py` and `own_loop.py` compute without
rounding, so that their results are bit-identical on every machine; those of tables are compared with a tolerance.
"""

from __future__ import annotations

import csv
import json
from contextlib import suppress
from pathlib import Path

import pytest

from quorate.runs import run, run_folder
from quorate.sites.home.account import Account
from quorate.sites.home.site import Site
from quorate.statistics.results import read_study
from tests.commands import call

SAMPLES = Path(__file__).parent / "v0_4"
EXPECTED = json.loads((SAMPLES / "expected.json").read_text())

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("samples")]


@pytest.fixture(autouse=True)
def without_shared_data(monkeypatch):
    monkeypatch.delenv("QUORATE_DATA", raising=False)  # it overrides the folder that a run began with


def resume_from_checkpoint(name):
    """Resume a run and return its result; a run that began anew would record other times."""
    metrics = Path(name, "metrics.jsonl")
    before = metrics.read_text().splitlines()
    result = run.resume(Path(name))
    assert metrics.read_text().splitlines()[:2] == before[:2]
    return result


def test_an_interrupted_run_is_resumed_to_the_bits_of_0_4():
    assert resume_from_checkpoint("simulator")["parameters_sha256"] == EXPECTED["parameters_sha256"]["simulator"]


def test_a_stored_run_keeps_the_test_share_that_held_out_has_set():
    recipe = run_folder.read_run_recipe(Path("held_out"))
    assert recipe.tables["task"]["test"] == 0.2
    assert len(recipe.task(Path("sites")).test) == 0.4 * 240
    assert resume_from_checkpoint("held_out")["loss"] == pytest.approx(EXPECTED["loss"]["held_out"], rel=1e-5)


def test_a_recipe_with_held_out_and_no_test_share_gives_the_loss_of_0_4(script):
    assert script.simulate("held_out", Path("again"))["loss"] == pytest.approx(EXPECTED["loss"]["held_out"], rel=1e-5)


@pytest.mark.slow
def test_a_run_with_encrypted_proofs_has_the_checkpoint_layout_and_loss_of_0_4(script):
    """Its checkpoint is too large to keep, so the run first writes it again."""
    folder = Path("encrypted_proofs")
    with suppress(KeyboardInterrupt):
        run.resume(folder, progress=script.interrupt)
    assert script.list_checkpoint_tensors(folder) == EXPECTED["encrypted_checkpoint"]
    assert resume_from_checkpoint(folder)["loss"] == pytest.approx(EXPECTED["loss"]["encrypted_proofs"], rel=1e-4)


def test_a_regression_is_read_reported_and_predicts_the_same(monkeypatch):
    folder = Path("regression")
    assert read_study(folder).model_dump(mode="json", exclude_unset=True) == json.loads(
        (folder / "study.json").read_text()
    )
    assert run.resume(folder)["parameters_sha256"] == EXPECTED["parameters_sha256"]["regression"]
    assert call(monkeypatch, "report", folder) == 0
    assert call(monkeypatch, "predict", folder, "new.csv", "--out", "predicted.csv") == 0
    header, *rows = csv.reader(Path("predicted.csv").read_text(encoding="utf-8-sig").splitlines())
    assert header == EXPECTED["predicted"][0]
    for row, expected in zip(rows, EXPECTED["predicted"][1:], strict=True):
        assert row[0] == expected[0]
        assert float(row[2]) == pytest.approx(float(expected[2]), abs=1e-5)


def test_a_repeated_regression_has_the_coefficients_of_0_4(script):
    released = run_folder.recorded_result(Path("regression"))["regression"]["coefficients"]
    today = script.simulate("regression", Path("again"))["regression"]["coefficients"]
    for new, old in zip(today, released, strict=True):
        assert new["term"] == old["term"]
        assert (new["estimate"], new["std_error"]) == pytest.approx((old["estimate"], old["std_error"]), rel=1e-5)


def test_a_sites_privacy_account_keeps_its_epsilon_and_is_charged_further(monkeypatch):
    home = Path("north-home")
    assert Site(home).spent_epsilon().total == pytest.approx(EXPECTED["spent"])
    assert call(monkeypatch, "federation", "report", home, "--training", "finished", "--out", "one.html") == 0
    assert "which columns it has" in Path("one.html").read_text(encoding="utf-8")
    account = Account(home)
    before = account.read()
    account.charge(before.values(), lambda entries: None)
    assert account.read().items() > before.items()
    assert Site(home).spent_epsilon().total > 1.3 * EXPECTED["spent"]


@pytest.mark.slow
@pytest.mark.processes
def test_a_checkpoint_of_an_own_loop_is_resumed_to_the_bits_of_0_4(script):
    assert script.run_loop() == {"first": 3, "weights": EXPECTED["loop"]}
