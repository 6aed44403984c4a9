from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import warnings
from functools import partial

import pytest
import torch
import typer
from safetensors.torch import load_file

import quorate
from quorate.cli import commands
from quorate.cli.declarations import GROUPS, declared_commands
from quorate.core.extras import install_command
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import load
from quorate.tasks.digits import digits
from tests.commands import call, metrics, refusal, result, stop_at, write_recipe


@pytest.fixture
def refused(monkeypatch, capsys):
    """Run a command that must be refused; return what it wrote to standard error."""
    return partial(refusal, monkeypatch, capsys)


@pytest.mark.integration
def test_a_folder_that_cannot_be_written_is_refused(refused, tmp_path):
    recipe, file = write_recipe(tmp_path), tmp_path / "file"
    file.write_text("")
    for out, reason in ((file / "run", "Not a directory"), (file, "File exists")):
        err = refused("run", recipe, "--simulate", 2, "--out", out)
        assert err == f"can't write to `{out}`: {reason}\nhint: name another folder with --out"


@pytest.mark.integration
def test_a_run_is_never_overwritten(refused, monkeypatch, tmp_path):
    recipe, out = write_recipe(tmp_path), tmp_path / "run"
    assert call(monkeypatch, "run", recipe, "--simulate", 2, "--out", out) == 0
    before = (out / "run.json").read_bytes()
    assert refused("run", recipe, "--simulate", 2, "--out", out) == (
        f"`{out}` already holds a run\nhint: name another folder with --out, or `quorate resume {out}`"
    )
    assert (out / "run.json").read_bytes() == before
    assert refused("run", recipe, "--out", tmp_path) == (
        f"`{tmp_path}` is not empty, and is not a run folder\nhint: name another folder with --out"
    )


def test_a_missing_package_is_named_with_the_extra_that_installs_it(refused, monkeypatch):
    def command(**_):
        raise ModuleNotFoundError(name="cryptography.exceptions")

    monkeypatch.setattr(commands, "application", lambda name: command)
    assert refused("proof", "key", "worker.key") == (
        f"this needs the package `cryptography`, which is not installed\nhint: {install_command('federation')}"
    )


@pytest.mark.integration
def test_resume_refuses_an_invalid_run_folder(refused, tmp_path):
    assert refused("resume", tmp_path) == f"`{tmp_path}` is not a run folder: it has no run.json"
    assert refused("resume", tmp_path / "none") == f"`{tmp_path / 'none'}` is not a run folder: it has no run.json"
    (tmp_path / "run.json").write_text('{"status": "running"}')
    assert refused("resume", tmp_path) == f"`{tmp_path / 'run.json'}` does not describe a run"
    (tmp_path / "run.json").write_text('{"status":')
    assert refused("resume", tmp_path).startswith(f"`{tmp_path / 'run.json'}` can't be read: Expecting value")


@pytest.fixture
def interrupted(monkeypatch, capsys, tmp_path):
    """A simulated run that was interrupted in step 14 of 20."""
    monkeypatch.setattr("quorate.cli.runs.is_interactive", lambda: True)
    monkeypatch.setattr("rich.progress.Progress", Interrupting)
    out = tmp_path / "run"
    assert call(monkeypatch, "run", write_recipe(tmp_path), "--simulate", 2, "--out", out) == 130
    assert capsys.readouterr().err == (
        f"run:   {out}, with a checkpoint of step 12\nstopped; `quorate resume RUN` continues it\n"
    )
    monkeypatch.undo()
    return out


class Interrupting:
    """A progress bar in whose 14th step somebody presses Ctrl-C."""

    def __init__(self, *_, **__):
        self._stop = stop_at(14)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass

    def add_task(self, *_, **__):
        return 0

    def update(self, _, completed, **__):
        self._stop(completed, {})


@pytest.mark.integration
def test_an_interrupted_run_is_resumed(interrupted, monkeypatch, capsys, tmp_path):
    assert run_folder.read(interrupted)["status"] == "stopped"
    assert call(monkeypatch, "resume", interrupted, "--json") == 0
    resumed = result(capsys.readouterr().out)
    assert (
        call(monkeypatch, "run", tmp_path / "first_run.toml", "--simulate", 2, "--out", tmp_path / "b", "--json") == 0
    )
    assert resumed["parameters_sha256"] == result(capsys.readouterr().out)["parameters_sha256"]


@pytest.mark.integration
def test_a_finished_run_gives_its_result_again(interrupted, monkeypatch, capsys):
    assert call(monkeypatch, "resume", interrupted, "--json") == 0
    first = capsys.readouterr().out
    assert call(monkeypatch, "resume", interrupted, "--json") == 0
    out = capsys.readouterr().out
    assert out.startswith(f"`{interrupted}` is finished already\n")
    assert "in [task] of another recipe" in out
    assert result(out) == result(first)


@pytest.mark.integration
def test_truncated_checkpoint_is_named_in_the_error(interrupted, refused, monkeypatch):
    path = interrupted / "checkpoints" / "step-00000012.0-of-1.safetensors"
    os.truncate(path, path.stat().st_size - 100)
    err = refused("resume", interrupted)
    assert err.startswith(f"checkpoint {path} is cut short or damaged (SafetensorError: ")
    assert err.endswith("\nhint: remove this file to go back to the checkpoint before it, then `quorate resume` again")
    path.unlink()
    assert call(monkeypatch, "resume", interrupted) == 0
    assert run_folder.read(interrupted)["result"]["steps"] == 20


@pytest.mark.integration
def test_a_run_without_its_recipe_is_refused(interrupted, refused):
    path = interrupted / "recipe.toml"
    path.unlink()
    assert refused("resume", interrupted) == (f"`{path}` can't be read: [Errno 2] No such file or directory: '{path}'")


@pytest.mark.integration
def test_locked_run_folder_is_not_resumed(interrupted, refused):
    with run_folder.lock_folder(interrupted):
        assert refused("resume", interrupted) == f"`{interrupted}` is in use by a running process"


@pytest.mark.integration
@pytest.mark.usefixtures("reports")
def test_finished_run_has_its_result_report_and_recipe(monkeypatch, capsys, tmp_path):
    out = tmp_path / "run"
    assert call(monkeypatch, "run", write_recipe(tmp_path), "--simulate", 2, "--out", out, "--json") == 0
    told = result(capsys.readouterr().out)
    assert list(told) == [
        *("accuracy", "loss", "steps", "clock_seconds", "wall_seconds", "bytes", "parameters_sha256", "run", "metrics"),
        *("costs", "energy"),
    ]
    lines = metrics(out)
    assert [line["step"] for line in lines] == [5, 10, 15, 20]
    assert [line["step"] for line in lines if "accuracy" in line] == [10, 20]
    assert (lines[-1]["accuracy"], lines[-1]["test_loss"]) == (told["accuracy"], told["loss"])
    assert (lines[-1]["bytes"], lines[-1]["clock_seconds"]) == (told["bytes"], told["clock_seconds"])
    trace = json.loads((out / "trace.json").read_text())
    assert sum(worker["sent_bytes"] for worker in trace["workers"]) == told["bytes"]
    model = digits().model()
    model.load_state_dict(load_file(out / "parameters.safetensors"), strict=True)
    flat = torch.cat([parameter.detach().reshape(-1) for parameter in model.parameters()])
    assert run_folder.sha256(flat) == told["parameters_sha256"]
    facts = run_folder.read(out)
    assert (facts["status"], facts["error"], facts["result"]) == ("finished", None, told)
    assert "<html" in (out / "report.html").read_text()
    assert load(out / "recipe.toml").to_toml() == (out / "recipe.toml").read_text()


@pytest.mark.integration
def test_tensorboard_reads_the_events(monkeypatch, tmp_path):
    out = tmp_path / "run"
    assert call(monkeypatch, "run", write_recipe(tmp_path), "--simulate", 2, "--out", out) == 0
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        loader = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
        events = loader.EventAccumulator(str(out / "tensorboard")).Reload()
    assert [event.step for event in events.Scalars("train_loss")] == [5, 10, 15, 20]
    assert [event.step for event in events.Scalars("accuracy")] == [10, 20]
    lines = {line["step"]: line for line in metrics(out)}
    for event in events.Scalars("test_loss"):
        assert event.value == pytest.approx(lines[event.step]["test_loss"])


@pytest.mark.parametrize(("words", "status"), [((), 2), (("--help",), 0), (("-h",), 0)])
def test_the_help_begins_with_what_to_type_first(words, status, monkeypatch, capsys):
    assert call(monkeypatch, *words) == status
    assert capsys.readouterr().out.splitlines()[1].endswith("  quorate run first_run")


def test_the_help_fits_into_80_columns_and_has_each_command_in_its_group(monkeypatch, capsys):
    assert call(monkeypatch, "--help") == 0
    out = capsys.readouterr().out
    assert max(map(len, out.splitlines())) <= 80
    groups = dict(re.findall(r"^(\w[^\n]*):\n((?:  [^\n]+\n)+)", out, re.MULTILINE))
    assert list(groups) == list(GROUPS)
    shown = {name: (group, line) for group in groups for name, line in re.findall(r"  (\w+) +(.+)\n", groups[group])}
    assert shown == {
        name: (each.group, each.line) for name, each in declared_commands().items() if each.group is not None
    }


@pytest.mark.integration
def test_the_help_imports_no_command():
    code = "import sys; from quorate.cli import main; sys.argv = ['quorate', '--help']\n"
    code += "try: main()\nfinally: print(*sys.modules, file=sys.stderr)"
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert {"torch", "typer", "rich", "quorate.cli.runs"} & set(ended.stderr.split()) == set()


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("run", "stopped; `quorate resume RUN` continues it\n"),
        ("predict", "stopped\n"),
        ("advise", ""),
    ],
)
def test_an_interrupted_command_names_a_way_to_continue_if_there_is_one(name, message, monkeypatch, capsys):
    def command(**_):
        raise KeyboardInterrupt

    monkeypatch.setattr(commands, "application", lambda name: command)
    assert call(monkeypatch, name) == 130
    assert capsys.readouterr().err == message


def test_the_version_is_printed(monkeypatch, capsys):
    assert call(monkeypatch, "--version") == 0
    assert capsys.readouterr().out == f"quorate {quorate.__version__}\n"


@pytest.mark.integration
def test_every_command_has_a_help_page(monkeypatch, capsys):
    for name in declared_commands():
        assert call(monkeypatch, name, "--help") == 0
        assert f"quorate {name} " in capsys.readouterr().out


def test_an_unknown_command_is_refused_with_a_suggestion(monkeypatch, capsys):
    assert call(monkeypatch, "rum") == 2
    assert capsys.readouterr().err == "error: unknown command `rum`\nhint: did you mean `run`?\n"


@pytest.mark.slow
def test_output_on_a_full_disk_is_an_error_of_one_line(tmp_path):
    with open("/dev/full", "w") as full:
        command = [sys.executable, "-m", "quorate", "list"]
        ended = subprocess.run(command, cwd=tmp_path, stdout=full, stderr=subprocess.PIPE, text=True, timeout=60)
    assert (ended.returncode, ended.stderr) == (1, "error: the output can't be written: No space left on device\n")


@pytest.mark.integration
def test_a_path_after_an_equals_sign_may_begin_with_the_home_folder(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert call(monkeypatch, "run", write_recipe(tmp_path), "--simulate", 2, "--out=~/run") == 0
    assert (tmp_path / "run" / "run.json").exists()


@pytest.mark.integration
def test_ascii_terminal_causes_no_encoding_error(tmp_path):
    env = os.environ | {"PYTHONIOENCODING": "ascii"}
    command = [sys.executable, "-m", "quorate", "check", "first_run", "--details"]
    ended = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, timeout=60)
    assert (ended.returncode, ended.stderr) == (0, b"")


@pytest.mark.slow
def test_closed_output_pipe_causes_no_error(tmp_path):
    ended = subprocess.run(
        f"{sys.executable} -m quorate list | head -n 1", shell=True, cwd=tmp_path, capture_output=True, timeout=60
    )
    assert (ended.stdout, ended.stderr) == (b"tasks\n", b"")


@pytest.mark.parametrize("option", ["--out", "--table"])
def test_a_comparison_is_not_written_over_a_recipe(refused, tmp_path, option):
    recipe = write_recipe(tmp_path)
    before = recipe.read_text()
    place = recipe if option == "--out" else recipe.with_suffix(".toml")
    assert refused("compare", recipe, option, place)
    assert recipe.read_text() == before


@pytest.mark.integration
def test_no_help_has_brackets_that_the_terminal_would_take_for_markup():
    waiting = [typer.main.get_command(commands.application())]
    while waiting:
        command = waiting.pop()
        waiting += getattr(command, "commands", {}).values()
        texts = [command.help, *(getattr(each, "help", None) for each in command.params)]
        assert [text for text in texts if text and re.search(r"\[[a-z#/@]", text)] == []
