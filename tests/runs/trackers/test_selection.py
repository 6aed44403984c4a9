import json
import sys
from pathlib import Path

import pytest
import tomli_w

import quorate
from quorate.core.errors import QuorateError, QuorateWarning, RecipeError
from quorate.runs.recipe.recipe import resolve
from tests.commands import call, refusal
from tests.runs.trackers.support import RECIPE, Memory, recorded, stop, without_times

OWN = """
import json
import quorate

class Lines(quorate.Tracker):
    def log(self, metrics):
        with open("received.txt", "a") as file:
            for step, values in metrics.items():
                file.writelines(json.dumps([name, step, value]) + "\\n" for name, value in values.items())
"""
FEDERATED = {
    "program": {"name": "federated", "rounds": 3, "cohort": 2, "batch": "full", "patience": 200.0},
    "record": {"metrics": 1},
    "comparison": {"local_only": False, "pooled": False},
}


@pytest.mark.integration
def test_a_tracker_receives_settings_and_metrics_and_changes_nothing():
    tracker = Memory()
    tracked, plain = quorate.run(RECIPE, track=tracker), quorate.run(RECIPE)
    assert (sorted(tracker.values), tracker.statuses) == (recorded(tracked.folder), ["finished"])
    assert {"optimizer.lr": 0.1, "engine": "simulator", "seed": 0}.items() <= tracker.runs[0].parameters.items()
    for name in ("recipe.toml", "parameters.safetensors"):
        assert (tracked.folder / name).read_bytes() == (plain.folder / name).read_bytes()


@pytest.mark.integration
def test_a_resumed_run_continues_its_tracked_run_without_duplicates():
    tracker = Memory()
    stop(tracker)
    assert max(step for _, step, _ in tracker.values) == 14  # after the checkpoint of step 8
    for _ in range(2):
        quorate.resume("run", track=tracker)
    assert [run.previous_id for run in tracker.runs] == [None, "run"]
    assert tracker.statuses == ["killed", "finished"]
    assert without_times(tracker.values) == without_times(recorded(Path("run")))


@pytest.mark.integration
def test_a_run_folder_selects_no_tracker_but_can_be_sent_later():
    tracker = Memory()
    stop(tracker)
    with pytest.warns(QuorateWarning, match="was tracked by Memory"):
        quorate.resume("run")
    assert tracker.statuses == ["killed"]
    quorate.resume("run", track=tracker)
    assert without_times(tracker.values) == without_times(recorded(Path("run")))


@pytest.mark.integration
def test_a_diverging_run_has_failed():
    tracker = Memory()
    with pytest.raises(QuorateError):
        quorate.run(RECIPE, optimizer={"name": "sgd", "lr": 1e30, "weight_decay": 1.0}, track=tracker)
    assert tracker.statuses == ["failed"]


@pytest.mark.slow
def test_stored_runs_of_a_sweep_are_reused_and_sent_once():
    tracker, options = Memory(), {"seeds": 1, "processes": 1}
    quorate.sweep(RECIPE, {"optimizer.lr": [0.1, 0.2]}, **options)
    for _ in range(2):
        quorate.sweep(RECIPE, {"optimizer.lr": [0.1, 0.2, 0.3]}, track=tracker, **options)
    folders = [path.parent for path in Path("runs/trials").glob("*/run.json")]
    assert sorted(run.parameters["optimizer.lr"] for run in tracker.runs) == [0.1, 0.2, 0.3]
    assert len({run.group for run in tracker.runs} - {None}) == 1
    assert sorted(tracker.values) == sorted(value for folder in folders for value in recorded(folder))


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("tables", "flags"),
    [({}, ["--workers", 2]), (FEDERATED, ["--workers", 2])],
    ids=["processes", "federation"],
)
def test_one_process_sends_the_metrics_of_a_run_of_several(monkeypatch, tables, flags):
    Path("own.py").write_text(OWN)
    Path("r.toml").write_text(tomli_w.dumps(RECIPE | tables))
    monkeypatch.setenv("QUORATE_TRACK", "own.py:Lines")  # which the started processes inherit
    monkeypatch.setattr("quorate.runs.trackers.follower.SETTLE_SECONDS", 1e9)  # or a slow end sends a value twice
    assert call(monkeypatch, "run", "r.toml", "--out", "run", *flags) == 0
    received = [tuple(json.loads(line)) for line in Path("received.txt").read_text().splitlines()]
    assert sorted(each for each in received if not each[0].startswith("rank_0/")) == recorded(Path("run"))


@pytest.mark.parametrize("command", ["check", "run"])
@pytest.mark.parametrize(
    ("name", "says"),
    [("wandb", "need wandb\nhint: pip install"), ("mlfow", "did you mean `mlflow`"), ("json:loads", "not a subclass")],
)
def test_a_tracker_that_can_not_be_used_is_refused_first(monkeypatch, capsys, command, name, says):
    monkeypatch.setitem(sys.modules, "wandb", None)
    assert says in refusal(monkeypatch, capsys, command, "first_run", "--track", name)
    assert not Path("runs").exists()


@pytest.mark.parametrize("tables", [{"track": "mlflow"}, {"record": {"track": "mlflow"}}])
def test_a_recipe_can_not_select_a_tracker(tables):
    with pytest.raises(RecipeError, match="unknown key `track`"):
        resolve(RECIPE | tables, "from_a_server", Path())
