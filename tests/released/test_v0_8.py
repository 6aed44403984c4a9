"""Files of version 0.8 open today: a masked run of parties, checkpoints with shards and cursors, and withheld results.

`v0_8/make_samples.py` has made them with the code of that version. Results are compared with a tolerance, since their
last bits depend on the machine. A run with a clock must begin where it has stopped and end well, but its steps may
differ from those of 0.8.
"""

from __future__ import annotations

import json
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from quorate.core.jsonl import read_lines
from quorate.loops.federation.server.storage import STORE, read_run
from quorate.programs.scaling import constants
from quorate.runs import run
from quorate.statistics.results import read_study
from tests.commands import call
from tests.released import party_results
from tests.released.party_results import BATCHES
from tests.released.v0_8.recipes.party_loop import EPOCHS

SAMPLES = Path(__file__).parent / "v0_8"
EXPECTED = json.loads((SAMPLES / "expected.json").read_text())
VALIDATIONS = list(read_lines(SAMPLES / "masked" / "validations.jsonl"))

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


def test_an_interrupted_simulation_with_a_clock_is_resumed_to_the_model_of_0_8(script, monkeypatch):
    # The rule of 0.8 had no margin. With that rule, only a part of the state that was not read could change the model.
    monkeypatch.setattr(constants, "FITTED", constants.Constants(caution=1))
    metrics = Path("auto_clock/metrics.jsonl")
    before = list(read_lines(metrics))
    run.resume(Path("auto_clock"))
    after = list(read_lines(metrics))
    assert after[:2] == before[:2]  # a run that began anew would record other times
    assert after[-1]["clock"] == script.CLOCK["steps"] > after[-1]["step"]
    require_close(script.read_parameters(Path("auto_clock")), EXPECTED["auto_clock"], 1e-5)


def test_a_run_with_the_rule_before_0_8_still_reads_codes_as_numbers(script, monkeypatch):
    assert call(monkeypatch, "predict", "earlier_reading", "new.csv", "--out", "predicted.csv") == 0
    assert script.of_0_3.read_csv(Path("predicted.csv")) == EXPECTED["predicted"]


def test_a_study_is_read_completely_with_what_its_curve_omits():
    folder = Path("queue/runs/survival")
    study = read_study(folder)
    assert study.model_dump(mode="json", exclude_unset=True) == json.loads((folder / "study.json").read_text())
    assert study.survival[0].omission.startswith("Withheld at")


@pytest.mark.slow
@pytest.mark.processes
def test_withheld_results_are_approved_and_a_repetition_gets_them(script):
    assert not read_study(Path("queue/runs/survival")).validations[0].pooled.measures
    measures = script.repeat_study()["validations"][0]["pooled"]["measures"]
    assert measures["concordance"] == pytest.approx(EXPECTED["repeated_study"]["concordance"])


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
@pytest.mark.parametrize("processes", [2, 1], ids=["same shards", "fewer shards"])
def test_a_sharded_checkpoint_is_resumed_at_its_clock_and_ends_well(script, processes):
    saved = EXPECTED["shards"]["first"]
    released = EXPECTED["shards"]["last"]
    resumed = script.run_group("shard_loop", "resume", processes=processes)
    first = resumed["first"]
    last = resumed["last"]
    assert resumed["warnings"] == []
    assert first["clock"] == first["scheduled"] == saved["clock"]
    assert first["updates"] == saved["updates"] < saved["clock"]
    assert first["weights"] == saved["weights"]
    assert first["squares"] == saved["squares"]
    assert last["clock"] == last["scheduled"] == released["clock"]
    assert last["loss"] < 1.05 * released["loss"] < first["loss"]


def read_rate_controls(path):
    """Return the state of the rule for the rate, by rank; the workers' correlation is its last number."""
    state = torch.load(path)["optimizer"]["param_groups"][0]["quorate"]["tensors"]
    return {name: each.tolist() for name, each in state.items() if name.endswith("rate_control")}


@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_a_checkpoint_within_an_epoch_is_resumed_at_its_cursor_with_its_correlation(script):
    released = EXPECTED["cursor"]
    # In 0.8, a checkpoint showed the average and each worker's own state, by which the script tells what it has loaded.
    source = Path("recipes/cursor_loop.py")
    source.write_text(source.read_text().replace("loop.checkpoint()", "loop.averaged()"))
    resumed = script.run_group("cursor_loop", "resume")
    first = resumed["first"]
    last = resumed["last"]
    assert resumed["warnings"] == []
    assert first["clock"] == first["scheduled"] == released["first"]["clock"]
    assert first["weights"] == pytest.approx(released["first"]["weights"], rel=0, abs=1e-9)
    assert last["clock"] == last["scheduled"] == released["last"]["clock"]
    assert last["loss"] < 1.05 * released["last"]["loss"] < first["loss"]

    position = torch.load("loops/cursor.pt")["loader"]["position"]
    assert sorted(seen[0] for seen in resumed["seen"]) == [position, position + 1]
    controls = read_rate_controls("loops/cursor.pt")
    assert [each[-1] < 1 for each in controls.values()] == [True, True]  # a run begins with a correlation of 1
    assert read_rate_controls("loops/cursor-resumed.pt") == {"0.own.rate_control": controls["0.own.rate_control"]}


@pytest.mark.parametrize("name", ["masked", "capped"])
def test_a_stopped_run_exports_its_last_model(script, monkeypatch, name):
    released = EXPECTED["masked"] if name == "masked" else EXPECTED["capped"]["first"]["model"]
    assert call(monkeypatch, "export", name, "--out", "model.safetensors") == 0
    require_close(script.read_tensors("model.safetensors"), released, 1e-9)


@pytest.mark.parametrize("line", VALIDATIONS, ids=lambda line: str(line["step"]))
def test_a_validated_model_is_exported_and_has_the_recorded_metrics(script, monkeypatch, line):
    for path in Path("masked", STORE, "earlier").iterdir():  # as in a long run, which keeps few of them
        path.unlink()
    assert call(monkeypatch, "export", "masked", "--step", str(line["step"]), "--out", "model.safetensors") == 0
    weights = script.read_tensors("model.safetensors")
    assert party_results.validate_jointly(weights) == pytest.approx(line["values"], abs=1e-5)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_a_stopped_masked_run_of_parties_is_continued_to_its_end_and_keeps_its_best_model(script):
    best = script.read_tensors("masked/best.safetensors")
    script.run_parties()
    epochs = party_results.read_epochs(Path())
    remaining = epochs[len(VALIDATIONS) :]
    for epoch in epochs:
        party_results.require_pooled(epoch)
    last = epochs[-1][0]
    assert last["clock"] == EPOCHS * BATCHES
    require_close(script.read_parameters(Path("masked")), last["model"], 1e-3)
    party_results.require_as_good_as_pooling(party_results.build_model(last["model"]))

    lines = list(read_lines(Path("masked/validations.jsonl")))
    assert lines[: len(VALIDATIONS)] == VALIDATIONS
    assert party_results.validate_jointly(best)["loss"] < min(epoch[0]["pooled"]["loss"] for epoch in remaining)
    assert script.read_tensors("masked/best.safetensors") == best
    assert [line["values"] for line in lines] == [pytest.approx(epoch[0]["pooled"]) for epoch in epochs]

    # The parties repeat the finished epochs from memory, so their counters are right, with or without the weight.
    assert {(epoch[0]["steps"], epoch[0]["batches"]) for epoch in epochs} == {(BATCHES, BATCHES)}


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_a_stopped_fleet_with_a_name_and_max_gain_is_resumed_at_its_count_and_keeps_its_limit(script):
    released = EXPECTED["capped"]
    before = read_run(Path("capped", STORE)).record
    trainings = [each["trainings"] for each in json.loads(Path("net/runs.json").read_text())["folders"].values()]
    assert [before.training] in trainings
    first, second = script.run_capped_fleet()
    for each in (first, second):
        assert each["first"]["step"] in (released["first"]["step"], before.scripts.clock)
        require_close(each["first"]["model"], released["first"]["model"], 1e-9)
    assert first["last"] == second["last"]
    assert first["last"]["step"] == script.CAPPED["steps"]
    assert first["last"]["loss"] < 2 * released["last"]["loss"]

    after = read_run(Path("capped", STORE))
    assert after.record.training == before.training
    assert after.setup.settings.max_gain == script.CAPPED["max_gain"]
    assert after.record.pace.boost <= script.CAPPED["max_gain"]
    assert after.record.step - before.step <= script.CAPPED["steps"] - before.scripts.clock
