"""One command line starts a run, and continues it after each kind of loss."""

from __future__ import annotations

import shutil

import pytest

from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import load
from tests.commands import call, refusal, stop_at, write_task
from tests.forked import as_torchrun

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("without_reports")]


def test_a_simulation_continues_only_its_own_recipe_and_checkpoints(tmp_path, monkeypatch, capsys):
    recipe = write_task(tmp_path, 16)
    whole, stopped, mixed = (tmp_path / name for name in ("whole", "stopped", "mixed"))
    for where in (stopped, mixed):
        with pytest.raises(KeyboardInterrupt):
            runs.simulate(load(recipe), load(recipe).workers, where, progress=stop_at(9))
    for where in (whole, stopped, stopped):
        assert call(monkeypatch, "run", recipe, "--out", where, "--resume") == 0
    assert (whole / "parameters.safetensors").read_bytes() == (stopped / "parameters.safetensors").read_bytes()
    assert "another recipe" in refusal(monkeypatch, capsys, "run", recipe, "--out", mixed, "--resume", "--seed", 99)
    assert "--out" in refusal(monkeypatch, capsys, "run", recipe, "--resume")
    (tmp_path / run_folder.HOSTS_NOTE).touch()
    assert "can't be compared" in refusal(monkeypatch, capsys, "run", recipe, "--out", tmp_path, "--resume")
    shutil.copytree(whole / "checkpoints", mixed / "checkpoints", dirs_exist_ok=True)
    assert "belongs to another run" in refusal(monkeypatch, capsys, "run", recipe, "--out", mixed, "--resume")


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("forked_workers")
def test_a_cluster_continues_after_lost_disks_and_a_stale_folder(tmp_path):
    recipe = write_task(tmp_path, 20, "local_sgd")
    recipe.write_text(recipe.read_text().replace("tau = 8", "tau = 2"))
    machines = [tmp_path / name for name in "ab"]
    for each in machines:
        each.mkdir()

    def repeat(**more):
        words = [("run", recipe, "--out", "run", "--resume")] * 2
        return as_torchrun("quorate", 2, tmp_path, words=words, folders=machines, **more)

    failing = {"status": 1, "FAILS_ON": "1"}  # in the sixth step of a process
    repeat(**failing)
    (machines[1] / "run").rename(tmp_path / "stale")
    assert "step 4: no machine has the checkpoint of rank 1" in repeat(**failing)
    shutil.rmtree(machines[0] / "run")
    assert "step 8: no machine has the checkpoint of rank 0" in repeat(**failing)
    shutil.rmtree(machines[1] / "run")
    (tmp_path / "stale").rename(machines[1] / "run")
    assert "step 12: no machine has the checkpoint of rank 1" in repeat()
    assert run_folder.recorded_result(machines[0] / "run")["steps"] == 20
