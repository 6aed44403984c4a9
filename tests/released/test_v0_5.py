"""Files of version 0.5 open today: interrupted runs, a model, a site's people, and loops' checkpoints and federations.

`v0_5/make_samples.py` has made them with the code of that version. `own_parts.py` and `own_loop.py` compute without
rounding, so that their results are bit-identical on every machine; the others are compared with a tolerance.
"""

from __future__ import annotations

import csv
import json
import shutil
from pathlib import Path

import pytest

from quorate.core.jsonl import read_lines
from quorate.runs import run, run_folder
from quorate.sites.home.rules import Rules
from quorate.sites.home.site import Site, Training, now
from quorate.sites.site import work
from quorate.statistics.results import read_study
from tests.commands import call

SAMPLES = Path(__file__).parent / "v0_5"
EXPECTED = json.loads((SAMPLES / "expected.json").read_text())
EXACT = ("streaming_sgd", "local_sgd")
ROUNDED = ("streaming_int2", "diloco", "auto")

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


def require_close(tensors, released, tolerance):
    assert tensors.keys() == released.keys()
    for name, values in released.items():
        assert tensors[name] == pytest.approx(values, rel=0, abs=tolerance), name


def require_released_federation(script, name, first_step):
    """Train a federation to its end; all workers must take part in each round, and get the model of 0.5."""
    printed = script.run_federation(name)
    everyone = dict.fromkeys(script.WORKERS[: len(printed)], 4)
    assert [each["worker_steps"] for each in read_lines(Path(name, "metrics.jsonl"))] == [everyone] * 6
    assert [each["first"] for each in printed] == [first_step] * len(printed)
    for model in (*(each["model"] for each in printed), script.read_parameters(Path(name))):
        expected = EXPECTED["federations"][name]
        if name == "loops_overlap":  # the running statistics in the sample of 0.5 lack the steps of the overlap
            statistics = {key: model[key] for key in ("1.running_mean", "1.running_var")}
            expected = expected | statistics | {"1.num_batches_tracked": [24]}
        require_close(model, expected, 1e-9)


@pytest.mark.parametrize("name", EXACT)
def test_an_interrupted_run_is_resumed_to_the_bits_of_0_5(name):
    assert resume_from_checkpoint(name)["parameters_sha256"] == EXPECTED["parameters_sha256"][name]


@pytest.mark.parametrize("name", ROUNDED)
def test_an_interrupted_run_with_a_codec_is_resumed_to_the_model_of_0_5(script, name):
    resume_from_checkpoint(name)
    require_close(script.read_parameters(Path(name)), EXPECTED["parameters"][name], 1e-5)


@pytest.mark.parametrize("name", EXACT)
def test_a_recipe_written_for_0_5_gives_the_same_bits(script, name):
    assert script.simulate(name, Path("again"))["parameters_sha256"] == EXPECTED["parameters_sha256"][name]


def test_a_finished_run_predicts_the_same_without_its_data(monkeypatch):
    assert Path("table/model.json").exists()
    shutil.rmtree("sites")
    assert call(monkeypatch, "predict", "table", "new.csv", "--out", "predicted.csv") == 0
    header, *rows = csv.reader(Path("predicted.csv").read_text(encoding="utf-8-sig").splitlines())
    assert header == EXPECTED["predicted"][0]
    for row, expected in zip(rows, EXPECTED["predicted"][1:], strict=True):
        assert row[0] == expected[0]
        assert float(row[2]) == pytest.approx(float(expected[2]), abs=1e-5)


def test_a_regression_is_read_and_repeated_with_the_coefficients_of_0_5(script):
    folder = Path("regression")
    stored = json.loads((folder / "study.json").read_text())
    assert read_study(folder).model_dump(mode="json", exclude_unset=True) == stored
    released = run_folder.recorded_result(folder)["regression"]["coefficients"]
    today = script.simulate("regression", Path("again"))["regression"]["coefficients"]
    for new, old in zip(today, released, strict=True):
        assert new["term"] == old["term"]
        assert (new["estimate"], new["std_error"]) == pytest.approx((old["estimate"], old["std_error"]), rel=1e-5)


def test_a_sites_privacy_account_keeps_its_epsilon():
    assert Site(Path("north-home")).spent_epsilon().total == pytest.approx(EXPECTED["spent"])


def test_a_site_recognises_the_people_of_an_earlier_training(samples):
    table = Path("north/stays.csv")
    lines = table.read_text().splitlines()
    table.write_text("\n".join(lines[:-1]) + "\n")
    place = work.Place(samples / "north.json", samples / "north-home", samples / "north")
    training = Training(id="0" * 16, name="again", offered=now())
    shutil.copy("recipes/private.toml", place.site.recipe(training.id))
    place.site.save(training)
    work.decide(place, training.id, Rules(tasks=("table",), approve="rules", secure_aggregation=False, min_sites=2))
    held = place.site.load(training.id)
    assert held.state == "refused"
    assert "shares 249 rows with `finished`, adds 0 and leaves out 1" in held.details


@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_a_checkpoint_of_a_streaming_loop_is_resumed_to_the_bits_of_0_5(script):
    assert script.run_loop() == {"first": 3, "weights": EXPECTED["loop"]}


@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
@pytest.mark.parametrize("name", ["loops_identity", "loops_int4"])
def test_a_stopped_federation_of_loops_is_resumed_by_new_workers_to_the_model_of_0_5(script, name):
    require_released_federation(script, name, first_step=12)


@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
@pytest.mark.parametrize("name", ["loops_overlap", "loops_median"])
def test_a_new_federation_of_loops_with_repeatable_settings_ends_with_the_model_of_0_5(script, name):
    require_released_federation(script, name, first_step=0)
