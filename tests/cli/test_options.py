from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
import typer

from quorate.cli import elapsed_time
from quorate.cli.options import Data, RunFolder, print_result

RESULT = {
    "accuracy": 0.95,
    "loss": 0.125,
    "steps": 20,
    "clock_seconds": 1.5,
    "wall_seconds": 2.0,
    "bytes": 3_000_000,
    "run": "runs/one",
}
FACTS = {"engine": "simulator", "workers": 4}


@pytest.mark.parametrize(("engine", "clock"), [("simulator", "virtual"), ("processes", "real")])
def test_printed_result_names_its_clock(engine, clock, capsys):
    print_result(RESULT, FACTS | {"engine": engine}, False)
    out = capsys.readouterr().out
    assert "test accuracy 0.9500, test loss 0.1250 after 20 steps of 4 workers\n" in out
    assert f"1.500 {clock} seconds, 3.000 MB sent, 2.0 s of training\n" in out
    assert out.endswith("run:    runs/one\nreport: runs/one/report.html\n")


def test_printed_result_includes_the_wall_time_of_the_command(monkeypatch, capsys):
    now = iter([100.0, 107.5])
    monkeypatch.setattr(elapsed_time, "time", SimpleNamespace(perf_counter=lambda: next(now)))
    with elapsed_time.time_command():
        print_result(RESULT, FACTS, False)
        print_result(RESULT, FACTS, False, again=True)
    out = capsys.readouterr().out
    assert out.count("MB sent, 7.5 s wall time\n") == out.count("MB sent, 2.0 s of training\n") == 1


def test_printed_result_omits_a_missing_accuracy(capsys):
    print_result(RESULT | {"accuracy": None}, FACTS, False)
    assert capsys.readouterr().out.startswith("test loss 0.1250 after 20 steps")


def test_json_result_is_printed_on_the_last_line(capsys):
    print_result(RESULT, FACTS, True)
    assert json.loads(capsys.readouterr().out.splitlines()[-1]) == RESULT


@pytest.mark.parametrize(
    ("stored", "words", "is_said"),
    [
        ("own", [], True),
        ("own", ["--data", "other"], False),
        ("shared", [], False),
        ("gone", [], False),
        (None, [], False),
    ],
)
def test_a_note_says_when_the_variable_replaces_the_data_of_a_run(
    stored, words, is_said, tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("QUORATE_DATA", str(tmp_path / "shared"))
    for name in ("own", "shared"):
        (tmp_path / name).mkdir()
    (tmp_path / "run.json").write_text(json.dumps({"data": stored}))
    app = typer.Typer(add_completion=False)

    @app.command()
    def resume(run: RunFolder, data: Data = None):
        print(data.name)

    app([".", *words], standalone_mode=False)
    note = f"QUORATE_DATA replaces the run's data folder with `{tmp_path / 'shared'}`; to keep it, add --data own\n"
    assert capsys.readouterr() == ("other\n" if words else "shared\n", note * is_said)
