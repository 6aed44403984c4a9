"""Files of version 0.7 open today: checkpoints and fleets with clocks, masks and audits, a proof, and an approved plan.

`v0_7/make_samples.py` has made them with the code of that version. Results are compared with a tolerance, since their
last bits depend on the machine. A run with a clock must begin where it has stopped and end well, but its steps may
differ from those of 0.7.
"""

from __future__ import annotations

import json
import runpy
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from quorate.cli.proof_arguments import read_claim
from quorate.engines.grpc.server_storage import ServerStore
from quorate.loops.federation.member.model_parts import _describe_arithmetic
from quorate.loops.federation.server.storage import STORE, commit, load_run, read_run
from quorate.proofs import verification
from quorate.runs import run
from quorate.statistics.results import read_study
from tests.commands import call

SAMPLES = Path(__file__).parent / "v0_7"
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


def resume_fleet(script, name):
    """Finish a fleet whose workers must begin with the stored step and model; return their last state."""
    start = EXPECTED["fleets"][name]["first"]
    clock = read_run(Path(name, STORE)).record.scripts.clock
    results = script.run_fleet(name)
    last = results[0]["last"]
    for each in results:
        assert each["first"]["step"] in (start["step"], clock or start["step"])
        require_close(each["first"]["model"], start["model"], 1e-9)
        assert each["last"] == last
    assert last["step"] == script.FLEETS[name][1]["steps"]
    require_close(script.read_parameters(Path(name)), last["model"], 1e-9)
    return last


@pytest.mark.parametrize("name", EXPECTED["parameters"])
def test_an_interrupted_run_is_resumed_to_the_model_of_0_7(script, name):
    tolerance = 2**-7 if name == "streaming_bfloat16" else 1e-5  # two units in the last place of the largest weights
    metrics = Path(name, "metrics.jsonl")
    before = metrics.read_text().splitlines()
    run.resume(Path(name))
    assert metrics.read_text().splitlines()[:2] == before[:2]  # a run that began anew would record other times
    require_close(script.read_parameters(Path(name)), EXPECTED["parameters"][name], tolerance)


@pytest.mark.parametrize(("folder", "design"), [("overlapping", "overlapping"), ("queue/runs/first", "apparent")])
def test_a_study_is_read_completely(folder, design):
    stored = json.loads(Path(folder, "study.json").read_text())
    study = read_study(Path(folder))
    assert study.model_dump(mode="json", exclude_unset=True) == stored
    assert design in [each.design for each in study.validations]


def test_a_loops_proof_is_accepted_only_with_its_frozen_weights(monkeypatch, capsys):
    determinism = read_claim(Path("proof")).determinism  # the sample computes without rounding
    monkeypatch.setattr(verification, "current_determinism", lambda device: determinism)
    options = ("--nonce", "c0ffee", "--all")
    assert call(monkeypatch, "proof", "verify", "proof", "recipes/own_parts.py:agreed", *options) == 0
    assert "compared bit by bit" in "".join(capsys.readouterr())
    assert call(monkeypatch, "proof", "verify", "proof", "recipes/own_parts.py:agreed_with_other_base", *options) == 1
    assert "kept_weights" in "".join(capsys.readouterr())


@pytest.mark.slow
@pytest.mark.processes
def test_a_further_study_of_a_plan_gets_true_values_and_metrics_without_asking(script):
    released = EXPECTED["second_study"]
    found = script.continue_queue()
    require_close(found["coefficients"], released["coefficients"], 1e-6)
    assert released["validations"]
    for new, old in zip(found["validations"], released["validations"], strict=True):
        assert new["design"] == old["design"]
        assert new["pooled"]["measures"]["auc"]["value"] == pytest.approx(old["pooled"]["measures"]["auc"]["value"])


@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
@pytest.mark.parametrize("name", EXPECTED["loops"])
def test_each_checkpoint_of_a_streaming_loop_is_resumed_to_the_model_of_0_7(script, name):
    tolerance = 2**-7 if name == "streaming_bfloat16" else 1e-5  # four units in the last place of the largest weights
    resumed = script.parse_result(script.run_loop("resume", name))
    for form, released in EXPECTED["loops"][name].items():
        assert resumed[form]["steps"] == released["steps"], form
        assert resumed[form]["warnings"] == [], form
        assert resumed[form]["weights"] == pytest.approx(released["weights"], rel=0, abs=tolerance), form


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_each_checkpoint_with_a_clock_is_resumed_at_its_count_and_ends_well(script):
    saved = torch.load("loops/clock/own-0.pt")["optimizer"]
    count = saved["param_groups"][0]["quorate_clock"]["time"]
    assert count > saved["state"][0]["step"]
    resumed = script.run_clock_loop("resume")
    for form, released in EXPECTED["clock"].items():
        first = resumed[form]["first"]
        last = resumed[form]["last"]
        assert resumed[form]["warnings"] == [], form
        assert first["steps"] == first["scheduled"] == count, form
        assert first["weights"] == pytest.approx(released["first"]["weights"], rel=0, abs=1e-9), form
        assert last["steps"] == last["scheduled"] == released["last"]["steps"], form
        assert last["loss"] < 1.05 * released["last"]["loss"] < first["loss"], form


@pytest.mark.parametrize("name", EXPECTED["fleets"])
def test_a_stopped_fleet_exports_its_last_model(script, monkeypatch, name):
    assert call(monkeypatch, "export", name, "--out", "model.safetensors") == 0
    require_close(script.read_tensors("model.safetensors"), EXPECTED["fleets"][name]["first"]["model"], 1e-9)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_a_stopped_fleet_with_a_clock_is_resumed_at_its_count_and_ends_well(script):
    before = read_run(Path("fleet_clock", STORE)).record
    assert before.scripts.clock > before.step  # some steps were skipped
    last = resume_fleet(script, "fleet_clock")
    after = read_run(Path("fleet_clock", STORE)).record
    left = last["step"] - before.scripts.clock
    assert left / 2 <= after.step - before.step <= left  # two workers can't save more than half of the steps
    assert last["loss"] < 2 * EXPECTED["fleets"]["fleet_clock"]["last"]["loss"]  # half of the untrained model's


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_a_stopped_fleet_with_different_data_goes_on_correcting_them(script):
    released = EXPECTED["fleets"]["fleet_skewed"]
    assert read_run(Path("fleet_skewed", STORE)).record.pace.skew > 0
    last = resume_fleet(script, "fleet_skewed")
    assert last["loss"] < (released["first"]["loss"] + released["last"]["loss"]) / 2  # its rounds depend on timing


@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_a_stopped_fleet_with_masks_is_resumed_to_the_model_of_0_7(script):
    last = resume_fleet(script, "fleet_masked")
    # The weights move by about 0.1, and two such runs of 0.7 differ by 0.002.
    require_close(last["model"], EXPECTED["fleets"]["fleet_masked"]["last"]["model"], 0.01)


@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_a_stopped_fleet_with_audits_is_resumed_and_keeps_its_cheat_excluded(script):
    # Exact audits refuse a processor that rounds differently than the one that has begun the run.
    with closing(ServerStore(Path("fleet_audited", STORE))) as store:
        saved = load_run(store)
        setup = saved.setup.model_copy(update={"arithmetic": _describe_arithmetic(torch.device("cpu"))})
        commit(store, saved._replace(setup=setup))
    last = resume_fleet(script, "fleet_audited")
    require_close(last["model"], EXPECTED["fleets"]["fleet_audited"]["last"]["model"], 1e-5)
    assert read_run(Path("fleet_audited", STORE)).record.excluded == [3]
