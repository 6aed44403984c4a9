"""Completion, as the scripts of bash, zsh and fish ask for it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.cli.declarations import declared_commands
from tests.commands import call

ROOT = Path(__file__).parents[2]


@pytest.fixture
def complete(monkeypatch, capsys, tmp_path):
    """A function that returns what bash is offered at the end of a line."""
    monkeypatch.chdir(tmp_path)

    def ask(line):
        words = ["quorate", *line.split(" ")]
        monkeypatch.setenv("_QUORATE_COMPLETE", "complete_bash")
        monkeypatch.setenv("COMP_WORDS", "\n".join(words))
        monkeypatch.setenv("COMP_CWORD", str(len(words) - 1))
        assert call(monkeypatch) == 0
        return capsys.readouterr().out.split()

    return ask


def test_all_commands_of_the_help_are_offered(complete):
    assert set(complete("")) == {name for name, each in declared_commands().items() if each.group is not None}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("run first_run --sim", ["--simulate"]),
        ("federation ser", ["serve"]),
        ("check federated/fed_prox", ["federated/fed_prox"]),
        ("compare gossip first_r", ["first_run"]),
        ("run first_run --track w", ["wandb"]),
        ("run first_run --track unknown --se", ["--seed"]),
        ("run first_run --cluster mix", ["mixed"]),
        ("sweep first_run optimizer.l", ["optimizer.lr="]),
        ("sweep missing optimizer.l", []),
        ("run ./", []),  # the shell then completes files
        ("unknown --sim", []),
    ],
)
def test_options_and_values_are_offered(complete, line, offered):
    assert complete(line) == offered


def test_own_recipes_stand_beside_ready_ones_and_their_keys_are_offered(complete):
    Path("first_mine.toml").write_text("seed = 1\n[[codec]]\nratio = 0.1")
    Path("first_notes.txt").write_text("")
    assert complete("run first_") == ["first_run", "first_mine.toml"]
    assert complete("sweep first_mine.toml ") == ["codec.0.ratio="]


@pytest.mark.parametrize("shell", ["zsh", "fish"])
def test_other_shells_get_a_script_and_answers(monkeypatch, capsys, shell):
    monkeypatch.setenv("_QUORATE_COMPLETE", "")
    assert call(monkeypatch, "--show-completion", shell) == 0
    assert f"_QUORATE_COMPLETE=complete_{shell}" in capsys.readouterr().out
    monkeypatch.setenv("_QUORATE_COMPLETE", f"complete_{shell}")
    monkeypatch.setenv("_TYPER_COMPLETE_FISH_ACTION", "get-args")
    monkeypatch.setenv("_TYPER_COMPLETE_ARGS", "quorate run first_r")
    assert call(monkeypatch) == 0
    assert "first_run" in capsys.readouterr().out


@pytest.mark.processes
@pytest.mark.usefixtures("new_interpreters")
def test_bash_completes_and_no_command_needs_torch_for_it(tmp_path):
    program = tmp_path / "quorate"
    program.write_text(
        f"#!{sys.executable}\nimport sys\nsys.modules.update(torch=None, numpy=None)\n"
        "from quorate.cli.commands import application, main\napplication()\nmain()\n"
    )
    program.chmod(0o755)
    script = """quorate --install-completion >&2 && . ~/.bashrc
    COMP_WORDS=(quorate run first_r) COMP_CWORD=2; _quorate_completion quorate; echo "${COMPREPLY[@]}" """
    environment = os.environ | {
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "PYTHONPATH": str(ROOT),
        "HOME": str(tmp_path),
    }
    done = subprocess.run(["bash", "-c", script], env=environment, capture_output=True, text=True, check=False)
    assert done.stdout == "first_run\n", done.stderr
