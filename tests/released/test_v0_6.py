"""Files of version 0.6 open today: interrupted runs, a model, an approved plan, and loops' checkpoints and fleets.

`v0_6/make_samples.py` has made them with the code of that version. Results are compared with a tolerance, since their
last bits depend on the machine.
"""

from __future__ import annotations

import csv
import json
import runpy
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from quorate.runs import run
from quorate.sites.home.rules import Rules
from quorate.sites.home.site import Site, Training, now
from quorate.sites.queue.entries import Queue
from quorate.sites.site import work
from quorate.statistics.results import read_study
from tests.commands import call

SAMPLES = Path(__file__).parent / "v0_6"
EXPECTED = json.loads((SAMPLES / "expected.json").read_text())

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("samples")]


@pytest.fixture(autouse=True)
def without_shared_data(monkeypatch):
    monkeypatch.delenv("QUORATE_DATA", raising=False)  # it overrides the folder that a run began with


@pytest.fixture
def script():
    """The names of `make_samples.py`; its copy would not find the scripts of earlier releases."""
    return SimpleNamespace(**runpy.run_path(str(SAMPLES / "make_samples.py")))


def require_close(tensors, released, tolerance):
    assert tensors.keys() == released.keys()
    for name, values in released.items():
        assert tensors[name] == pytest.approx(values, rel=0, abs=tolerance), name


def resume_fleet(script, name, start):
    """Finish a fleet whose workers must begin with the step and model of `start`; return their last state."""
    one, other = script.run_fleet(name)
    assert one == other
    assert one["first"]["step"] == start["step"] > 0
    require_close(one["first"]["model"], start["model"], 1e-9)
    assert one["last"]["step"] == script.FLEETS[name]["steps"]
    require_close(script.read_parameters(Path(name)), one["last"]["model"], 1e-9)
    return one["last"]


@pytest.mark.parametrize("name", EXPECTED["parameters"])
def test_an_interrupted_run_is_resumed_to_the_model_of_0_6(script, name):
    metrics = Path(name, "metrics.jsonl")
    before = metrics.read_text().splitlines()
    run.resume(Path(name))
    assert metrics.read_text().splitlines()[:2] == before[:2]  # a run that began anew would record other times
    require_close(script.read_parameters(Path(name)), EXPECTED["parameters"][name], 1e-5)


def test_a_model_of_dates_and_amounts_predicts_the_same_without_its_data(monkeypatch):
    shutil.rmtree("sites")
    assert call(monkeypatch, "predict", "table", "north/later.csv", "--out", "predicted.csv") == 0
    header, *rows = csv.reader(Path("predicted.csv").read_text(encoding="utf-8-sig").splitlines())
    assert header == EXPECTED["predicted"][0]
    for row, expected in zip(rows, EXPECTED["predicted"][1:], strict=True):
        assert row[:2] == expected[:2]
        assert float(row[3]) == pytest.approx(float(expected[3]), abs=1e-5)


@pytest.mark.parametrize("name", ["first", "validation"])
def test_a_study_is_read_completely(name):
    folder = Path("queue/runs", name)
    stored = json.loads((folder / "study.json").read_text())
    assert read_study(folder).model_dump(mode="json", exclude_unset=True) == stored


def test_an_approval_covers_only_its_plan_until_it_is_withdrawn(script, samples, monkeypatch):
    place = work.Place(samples / "north.json", samples / "north-home", samples / "north")
    recipe = place.site.recipe(place.site.find_training("first").id).read_text()

    def offer(number, text):
        training = Training(id=f"{number:016}", name=f"study-{number}", offered=now())
        place.site.recipe(training.id).write_text(text)
        place.site.save(training)
        work.decide(place, training.id, Rules(**script.RULES | {"tasks": ("table",)}))
        return place.site.load(training.id)

    asked = offer(0, recipe)
    assert "asks once more" in asked.why
    assert call(monkeypatch, "federation", "approve", "north-home", asked.id, "--by", "Ada") == 0
    covered = offer(1, recipe.replace("back ~ age + sex", "back ~ sex"))
    assert (covered.state, covered.approver) == ("accepted", "Ada")
    assert offer(2, recipe.replace("min = 25", "min = 50")).state == "asked"
    assert call(monkeypatch, "federation", "approve", "north-home", "first", "--withdraw") == 0
    assert offer(3, recipe).state == "asked"


@pytest.mark.slow
@pytest.mark.processes
def test_a_further_study_of_an_approved_plan_asks_once_for_true_values(script):
    Queue(Path("queue")).submit(Path("recipes/second.toml"))
    with script.serve_queue() as server:
        server.wait_until(lambda: script.count_asking_sites("second") == len(script.SITES))
        for name in script.SITES:
            Site(Path(f"{name}-home")).decide("second", refuse=False, who="Ada")
        script.finish_training(server, "second")
    study = read_study(Path("queue/runs/second"))
    found = {each.term: [each.estimate, each.std_error] for each in study.regression.coefficients}
    require_close(found, EXPECTED["second_study"], 1e-6)
    assert "auc" in study.validations[0].pooled.measures


@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
@pytest.mark.parametrize("name", EXPECTED["loops"])
def test_each_checkpoint_of_a_streaming_loop_is_resumed_to_the_model_of_0_6(script, name):
    tolerance = 2**-7 if name == "streaming_bfloat16" else 1e-5  # four units in the last place of the largest weights
    output = script.run_loop("resume", name)
    resumed = script.parse_result(output)
    for form, released in EXPECTED["loops"][name].items():
        assert resumed[form]["steps"] == released["steps"], form
        assert resumed[form]["warnings"] == [], form
        assert resumed[form]["weights"] == pytest.approx(released["weights"], rel=0, abs=tolerance), form


@pytest.mark.parametrize("name", EXPECTED["fleets"])
def test_a_stopped_fleet_exports_its_last_model_and_an_earlier_one(script, monkeypatch, name):
    released = EXPECTED["fleets"][name]
    for state, options in {"first": [], "earlier": ["--step", str(released["earlier"]["step"])]}.items():
        assert call(monkeypatch, "export", name, "--out", f"{state}.safetensors", *options) == 0
        require_close(script.read_tensors(f"{state}.safetensors"), released[state]["model"], 1e-9)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_a_stopped_fleet_with_auto_goes_on_learning_with_the_secret_of_0_6(script):
    released = EXPECTED["fleets"]["fleet_auto"]
    last = resume_fleet(script, "fleet_auto", released["first"])
    assert last["loss"] < (released["first"]["loss"] + released["last"]["loss"]) / 2  # its rounds depend on timing


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_a_stopped_fleet_with_outer_momentum_is_resumed_to_the_model_of_0_6(script):
    released = EXPECTED["fleets"]["fleet_diloco"]
    last = resume_fleet(script, "fleet_diloco", released["first"])
    require_close(last["model"], released["last"]["model"], 1e-9)
