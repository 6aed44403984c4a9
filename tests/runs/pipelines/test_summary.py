"""What `quorate check` says of a pipeline."""

from __future__ import annotations

import pytest
import tomli_w

from quorate.cli.options import out_console
from tests.commands import call
from tests.runs.pipelines.recipes import TASK, UNEQUAL


def checked(monkeypatch, capsys, folder, **changes):
    """Return the exit status, the lines without their spaces at the ends, and the errors of `quorate check`."""
    (folder / "layers.py").write_text(TASK)
    program = {"name": "pipeline", "steps": 6, "batch": 64, "micro_batches": 16}
    whole = {"workers": 3, "task": {"name": "layers.py:equal_layers", "layers": 42}, "program": program}
    whole |= {"optimizer": {"name": "adam"}, "cluster": UNEQUAL | {"memory": "1 MB"}} | changes
    (folder / "pipeline.toml").write_text(tomli_w.dumps(whole))
    monkeypatch.setattr(out_console, "_width", 200)
    status = call(monkeypatch, "check", folder / "pipeline.toml", "--details")
    out, err = capsys.readouterr()
    return status, [" ".join(line.split()) for line in out.splitlines()], err


@pytest.mark.slow
def test_each_stage_the_time_of_a_step_and_better_settings_are_shown(monkeypatch, capsys, tmp_path):
    status, lines, _ = checked(monkeypatch, capsys, tmp_path)
    assert status == 0
    assert "stage 0 rank 0: units 0 to 5, 432 parameters, 9.22 kB of 1.00 MB, busy 366 ms" in lines
    assert any(line.startswith("a step takes 41") and line.endswith(" of which 12% idle") for line in lines)
    assert any(line.startswith("by another schedule: gpipe ") for line in lines)
    assert "sent in a step 8.19 kB between stages" in lines
    assert any(line.startswith("energy ") and line.endswith(" CO2, modelled") for line in lines)
    assert not any(line.startswith("predicted time of an exchange") for line in lines)


@pytest.mark.slow
def test_a_cut_for_equal_machines_gets_a_hint(monkeypatch, capsys, tmp_path):
    _, lines, _ = checked(monkeypatch, capsys, tmp_path, cut={"name": "equal"})
    assert any(line.startswith('hint: name = "balanced" in [cut], ') for line in lines)


@pytest.mark.slow
def test_hint_moves_the_machine_with_a_slow_link_to_the_last_stage(monkeypatch, capsys, tmp_path):
    _, lines, _ = checked(monkeypatch, capsys, tmp_path, cluster={"node": [{"ranks": [1], "uplink": "1 Mbit/s"}]})
    assert any(line.startswith("hint: order = [0, 2, 1] in [mesh], ") for line in lines)


@pytest.mark.slow
def test_replicated_pipeline_shows_its_exchange_time(monkeypatch, capsys, tmp_path):
    _, lines, _ = checked(monkeypatch, capsys, tmp_path, workers=4, mesh={"data": 2}, cluster={})
    assert any(line.startswith("stage 1 ranks 1, 3: ") for line in lines)
    assert any(line.startswith("predicted time of an exchange") for line in lines)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("changes", "problem", "hint"),
    [
        ({"task": {"name": "layers.py:equal_layers", "layers": 2}}, "has 2 units", "stage = 2"),
        ({"cluster": {"memory": "15 kB"}}, "of memory", "stage = 6 in [mesh] and workers = 6"),
        ({"mesh": {"order": [0, 1]}}, "`order` must list the numbers from 0 to 2", "order = [0, 1, 2]"),
    ],
)
def test_unsupported_settings_are_refused(changes, problem, hint, monkeypatch, capsys, tmp_path):
    status, lines, error = checked(monkeypatch, capsys, tmp_path, **changes)
    assert status != 0
    assert not lines
    assert problem in error
    assert hint in error


@pytest.mark.integration
def test_without_the_task_s_data_the_rest_is_checked(monkeypatch, capsys, tmp_path):
    monkeypatch.delenv("QUORATE_DATA", raising=False)
    (tmp_path / "no.py").write_text("from quorate.core.errors import DataError\ndef no(): raise DataError('no data')")
    status, lines, _ = checked(monkeypatch, capsys, tmp_path, task={"name": "no.py:no"})
    assert status == 0
    assert "stages not known, as the task can't be loaded: no data" in lines
