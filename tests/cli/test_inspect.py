from __future__ import annotations

import re

import pytest
import tomli_w

from quorate.core import registry
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load
from tests.cli.broken_recipes import CASES, TASKS
from tests.commands import READY, RECIPES, call, refusal, stop_at, write_recipe


@pytest.mark.integration
def test_check_prints_communication_forecast_and_energy(monkeypatch, capsys):
    assert call(monkeypatch, "check", RECIPES / "first_run.toml", "--workers", 3, "--details") == 0
    out = capsys.readouterr().out
    assert out.startswith(f"{RECIPES / 'first_run.toml'}: ok\n")
    rows = {" ".join(line.split()) for line in out.splitlines()}
    assert {"program synchronous_sgd, 300 steps", "workers 3", "codec identity", "noise none"} <= rows
    assert any(row.endswith("updates are summed by an all-reduce") for row in rows)
    assert any(re.fullmatch(r"forecast .* on the machines of \[cluster\], .* sent", row) for row in rows)
    assert any(row.startswith("energy ") and row.endswith(" CO2, modelled") for row in rows)


@pytest.mark.slow
def test_check_names_codecs_as_recipes_do(monkeypatch, capsys):
    assert call(monkeypatch, "check", RECIPES / "compressed" / "top_k.toml") == 0
    rows = {" ".join(line.split()) for line in capsys.readouterr().out.splitlines()}
    assert "codec error_feedback(top_k(ratio=0.01), warm_up=40)" in rows


@pytest.mark.slow
@pytest.mark.parametrize("ready", [*READY, "pipeline", "federated/fed_avg"])
def test_every_ready_recipe_passes_the_check_on_one_screen(ready, monkeypatch, capsys):
    assert call(monkeypatch, "check", RECIPES / f"{ready}.toml") == 0
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) <= 26
    assert {"program", "forecast", "energy"} <= {line.split()[0] for line in lines}
    assert lines[-1] == "more with --details"


SCRIPT = """
import torch
from torch import nn

data = torch.ones(40, 2), torch.ones(40, 1)

def model():
    return nn.Linear(2, 1)

def absent():
    return open("no_such_file.csv")

def broken():
    raise ValueError("no layers")

made, path, flat = model(), "data.csv", (torch.ones(40, 2), torch.ones(40))
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("settings", "status", "says"),
    [
        ({}, 0, "ok"),
        ({"loss": "mse"}, 1, "holds no `mse` hint: did you mean `mse_loss` of torch.nn.functional?"),
        ({"loss": "nll_loss"}, 1, "error: rank 0, step 1: the model or its loss failed: RuntimeError: "),
        ({"model": "made"}, 0, "ok"),
        ({"model": "broken"}, 1, "error: the model can't be made: ValueError: no layers"),
        ({"train": "path"}, 1, "error: `train` is a str without targets hint: give tensors or arrays as `(x, y)`"),
        (
            {"loss": "cross_entropy", "train": "flat", "test": "flat"},
            1,
            "but got Float hint: class labels must be integers: `y.long()`",
        ),
        ({"train": "absent"}, 0, "not known, as the task can't be loaded: task `script` failed: FileNotFoundError:"),
    ],
)
def test_check_refuses_a_script_that_cannot_be_trained_but_needs_no_data(
    settings, status, says, monkeypatch, capsys, tmp_path
):
    monkeypatch.delenv("QUORATE_DATA", raising=False)
    (tmp_path / "own.py").write_text(SCRIPT)
    task = {"name": "script", "file": "own.py", "train": "data", "test": "data", "loss": "mse_loss"}
    assert call(monkeypatch, "check", write_recipe(tmp_path, {"task": task | settings})) == status
    out, err = capsys.readouterr()
    assert says in " ".join((out + err).split())
    assert (": ok" in out) == (status == 0)


@pytest.mark.slow
@pytest.mark.usefixtures("without_reports")
@pytest.mark.parametrize(("recipe", "says"), CASES, ids=[says for _, says in CASES])
def test_check_and_run_fail_with_the_same_message(recipe, says, monkeypatch, capsys, tmp_path):
    (tmp_path / "tasks.py").write_text(TASKS)
    (tmp_path / "data").mkdir()
    path = tmp_path / "broken.toml"
    path.write_text(tomli_w.dumps(recipe))
    checked = refusal(monkeypatch, capsys, "check", path, "--data", tmp_path / "data")
    ran = refusal(monkeypatch, capsys, "run", path, "--data", tmp_path / "data", "--out", tmp_path / "run")
    assert says in " ".join(checked.split())
    assert ran.partition("\nrun: ")[0] == checked


def test_check_needs_no_data_folder_for_a_user_defined_task(monkeypatch, capsys, tmp_path):
    (tmp_path / "own.py").write_text("def table(data):\n    return open(data / 'table.csv')\n")
    monkeypatch.delenv("QUORATE_DATA", raising=False)
    assert call(monkeypatch, "check", write_recipe(tmp_path, {"task": {"name": "own.py:table"}})) == 0
    assert "not known, as the task can't be loaded: task `own.py:table` failed: TypeError:" in " ".join(
        capsys.readouterr().out.split()
    )


@pytest.mark.integration
def test_list_gives_every_part_and_recipe_a_line(monkeypatch, capsys):
    monkeypatch.chdir(RECIPES.parent)
    assert call(monkeypatch, "list") == 0
    out = capsys.readouterr().out
    for kind, package in registry.KINDS.items():
        assert f"\n{out}".count(f"\n{package}\n") == 1
        for name, line in registry.in_recipes(kind).items():
            assert line
            assert f"  {name:20} {line}\n" in out
    assert "  chain " not in out
    for ready in READY:
        assert f"\n  {ready} " in out


@pytest.mark.integration
@pytest.mark.usefixtures("reports")
def test_report_draws_the_pictures_again(monkeypatch, capsys, tmp_path):
    run = tmp_path / "run"
    runs.simulate(load(write_recipe(tmp_path)), 2, run)
    path = run / "report.html"
    path.unlink()
    assert call(monkeypatch, "report", run) == 0
    assert path.is_file()
    assert capsys.readouterr().out.endswith(f"report: {path}\n")


@pytest.mark.integration
@pytest.mark.usefixtures("reports")
def test_report_shows_a_run_that_was_stopped(monkeypatch, tmp_path):
    run = tmp_path / "run"
    with pytest.raises(KeyboardInterrupt):
        runs.simulate(load(write_recipe(tmp_path)), 2, run, progress=stop_at(14))
    assert call(monkeypatch, "report", run) == 0
    assert (run / "report.html").is_file()


def test_report_refuses_a_folder_without_run_json(monkeypatch, capsys, tmp_path):
    err = refusal(monkeypatch, capsys, "report", tmp_path)
    assert err.startswith(f"`{tmp_path}` is not a run folder: it has no run.json")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "lines"),
    [
        ("top_k", ['[codec] name = "top_k"', "ratio = 0.001 float the fraction of the entries that is sent, k / d."]),
        ("record", ["[record]", "metrics = 10 int steps between two lines of `metrics.jsonl`."]),
        ("adam", ['[optimizer] name = "adam"', "lr = 0.001 float | Tensor"]),
        ("adam", ["clip_norm the norm to which the averaged gradient is clipped if it is larger."]),
        ("synchronous_sgd", ["epochs in place of `steps`: passes over all training data."]),
        ("federated", ["epochs = 1 int E, local epochs: passes of a client over its samples in a round."]),
    ],
)
def test_list_explains_the_settings_of_a_part(name, lines, monkeypatch, capsys):
    assert call(monkeypatch, "list", name) == 0
    assert set(lines) <= {" ".join(line.split()) for line in capsys.readouterr().out.splitlines()}


@pytest.mark.integration
def test_every_setting_of_every_part_is_explained():
    """Settings whose name says all may go without a line; at least nine of ten have one."""
    rows = [
        row
        for kind in registry.KINDS
        for name in registry.in_recipes(kind)
        for row in registry.describe_settings(registry.find(kind, name))
    ]
    assert sum(bool(row.text) for row in rows) > 0.9 * len(rows)


@pytest.mark.integration
def test_list_refuses_an_unknown_name(monkeypatch, capsys):
    assert call(monkeypatch, "list", "top_kk") == 1
    assert "did you mean `top_k`?" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["program", "programs"])
def test_list_shows_the_parts_of_a_kind(name, monkeypatch, capsys):
    assert call(monkeypatch, "list", name) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines[1:-1]] == list(registry.in_recipes("program"))
