"""Comparisons and sweeps from the command line."""

from __future__ import annotations

import json
import shutil
import signal

import polars
import pytest

from quorate.analyses.experiments.trials import TRIALS
from quorate.runs import run_folder
from quorate.runs.report.run_record import load, name_methods
from tests.commands import call, output_of, refusal, started, until, write_recipe, write_task


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.integration
def test_compare_puts_recipes_and_runs_side_by_side(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    one, other = write_recipe(tmp_path), write_recipe(tmp_path, ready="gossip")
    assert call(monkeypatch, "run", one, "--simulate", 2, "--out", "first") == 0
    capsys.readouterr()
    assert call(monkeypatch, "compare", "first", other, "--simulate", 2, "--json") == 0
    out = capsys.readouterr().out
    assert "report: comparison.html" in out
    assert "gossip" in (tmp_path / "comparison.html").read_text()
    told = json.loads(out.splitlines()[-1])
    assert told[0] == run_folder.read(tmp_path / "first")["result"]
    assert told[1]["parameters_sha256"] != told[0]["parameters_sha256"]


@pytest.mark.slow
def test_recipes_are_compared_by_several_seeds_each_with_its_own_settings(monkeypatch, capsys, tmp_path):
    one, other = write_recipe(tmp_path), write_recipe(tmp_path, ready="local_sgd")
    words = ["--seeds", 2, "--tune", "optimizer.lr=0.01,0.2", "--tuning-seeds", 1, "--simulate", 2, "--processes", 1]
    assert call(monkeypatch, "compare", one, other, *words, "--json", "--table", "t.tex") == 0
    out = capsys.readouterr().out
    told = json.loads(out.splitlines()[-1])
    assert {each["settings"]["optimizer.lr"] for each in told["variants"]} == {0.2}
    assert "optimizer.lr = 0.2 is the largest value that was tried: others beyond it may be better" in out
    assert [len(each["values"]) for each in told["variants"]] == [2, 2]
    assert "97 % interval" in (tmp_path / "comparison.html").read_text()
    assert r"$\pm$" in (tmp_path / "t.tex").read_text()


@pytest.mark.slow
def test_a_sweep_has_a_row_for_each_run(monkeypatch, capsys, tmp_path):
    words = ["optimizer.lr=0.1,0.2", "--seeds", 2, "--simulate", 2, "--processes", 1, "--table", "t.csv"]
    assert call(monkeypatch, "sweep", write_recipe(tmp_path), *words) == 0
    frame = polars.read_csv("t.csv")
    assert frame.select("optimizer.lr", "seed").rows() == [(0.1, 0), (0.1, 1), (0.2, 0), (0.2, 1)]
    assert "By optimizer.lr" in (tmp_path / "sweep.html").read_text()
    assert "lr=0.1" in capsys.readouterr().out
    assert call(monkeypatch, "sweep", write_recipe(tmp_path), *words, "--target", "accuracy=0.01") == 0
    frame = polars.read_csv("t.csv")
    assert frame["target"].to_list() == ["accuracy 0.01"] * 4
    assert (frame["clock_seconds_until_target"] <= frame["clock_seconds"]).all(ignore_nulls=False)
    assert set(name_methods([load(each) for each in frame["run"]])) == {"lr=0.1", "lr=0.2"}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["compare", "RECIPE", "--metric", "loss"], "--metric is for comparisons by several seeds"),
        (["compare", "RECIPE", "RUN", "--seeds", 2], "folders of runs are compared single runs"),
        (["compare", "RECIPE", "--seeds", 2, "--leakage"], "--leakage compares single runs"),
        (["compare", "RECIPE", "--tune", "lr"], "`lr` is not of the form KEY=VALUE,VALUE"),
        (["sweep", "RECIPE", "optimizer.lr=a"], "lr"),
        (["sweep", "RECIPE", "optimizer.lr=1", "--target", "accuracy=1", "--metric", "loss"], "reaching a target"),
        (["sweep", "RECIPE", "optimizer.lr=1", "--table", "t.xls"], "can't be written to `t.xls`"),
    ],
)
def test_what_cannot_be_compared_is_refused_before_anything_runs(words, says, monkeypatch, capsys, tmp_path):
    (tmp_path / "RUN").mkdir()
    recipe = write_recipe(tmp_path)
    assert says in refusal(monkeypatch, capsys, *(recipe if word == "RECIPE" else word for word in words))
    assert not TRIALS.exists()


@pytest.mark.slow
@pytest.mark.processes
def test_an_interrupted_sweep_continues_and_has_the_same_table(tmp_path):
    recipe = write_task(tmp_path, 12)
    words = ["sweep", recipe, "optimizer.lr=0.1,0.2", "--seeds", 2, "--simulate", 2, "--processes", 2, "--json"]
    with started(*words, SECONDS_PER_LOSS=0.05) as process:
        until(lambda: [*TRIALS.glob("*/run.json")])
        process.send_signal(signal.SIGINT)
        _, told = process.communicate(timeout=200)
        assert process.returncode == 130
    assert "stopped; the same command continues from the runs in `runs/trials`\n" in told
    assert "Traceback" not in told
    begun = {each.parent for each in TRIALS.glob("*/run.json")}
    assert {run_folder.read(each)["status"] for each in begun} <= {"stopped", "finished"}
    status, again, _ = output_of(*words)
    assert status == 0
    assert begun < {each.parent for each in TRIALS.glob("*/run.json")}
    shutil.rmtree(TRIALS)
    whole = output_of(*words)[1]
    tables = [json.loads(out.splitlines()[-1])["variants"] for out in (again, whole)]
    assert tables[0] == tables[1]
