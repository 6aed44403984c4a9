"""Plays a page's commands in a folder of their own, as its reader would type them into bash."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tests.docs.fork_client import Started
from tests.docs.pages import Command, File

ROOT = Path(__file__).parents[2]
CLONED = ("README.md", "Makefile", "pyproject.toml", "recipes", "clusters", "examples")
_SECONDS = 150  # for one command, on a busy machine
_SHOWN = 2000  # characters of an output

LASTING = r"quorate (?:serve|(?:federation|volunteer) (?:serve|relay|join|attend))\b"
"""Commands that wait for others, and so run in the background until the page's end."""
_JOINING = r"quorate (?:federation|volunteer) join\b"
_CLIENTS = rf"{_JOINING}|quorate federation attend\b"
_TRAINING = r"quorate (?:(?:federation|volunteer) serve|resume)\b"
_BESIDE = r"quorate (?:federation|volunteer) (?!serve|predict)|quorate serve .*--as|(?!quorate|python)"
"""Commands that one types while a training is running; others wait for its end."""
_LACKS = r".*(?:pip install (?:-e )?'[^']*\[|no data folder was given|data folder `/\S*` holds no).*"
"""Messages about an optional package, or data, that this machine hasn't got."""

_OUTSIDE = re.compile(r"""(?<![^\s'"=<>])(?:/(?!dev/null)|~|\.\./)[\w./-]*""")
"""Paths that no page should write to."""


@dataclass
class Background:
    """A command that runs beside others."""

    command: Command
    output: Path
    started: Started

    def ended(self, seconds: float = 0.0) -> int | None:
        """Wait so long at most; return the exit status, or None."""
        return self.started.wait(seconds or 0.001)


@dataclass
class Session:
    """A reader's terminal.

    Args:
        folder: an empty one, for everything that is written.
        server: the socket of `fork_server.py`.
    """

    folder: Path
    server: Path
    problems: list[str] = field(default_factory=list)
    lacking: list[str] = field(default_factory=list)
    environments: list[str] = field(default_factory=list)
    _started: list[Started] = field(default_factory=list)
    _background: list[Background] = field(default_factory=list)
    _joining: list[Command] = field(default_factory=list)
    _names: dict[str, str] = field(default_factory=dict)
    _missing: set[str] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.home = self.folder / "home"
        self._state, self._commands, self._count = self.folder / "state", self.folder / "bin", 0
        for each in (self.home, self._commands):
            each.mkdir()
        client = shlex.join([sys.executable, "-IS", str(ROOT / "tests/docs/fork_client.py"), str(self.server)])
        for name in ("quorate", "python", "torchrun"):
            (self._commands / name).write_text(f'#!/bin/sh\nexec {client} {name} "$@"\n')
            (self._commands / name).chmod(0o755)
        (self._commands / "python3").symlink_to("python")
        own = {"HOME": str(self.home), "PAGE_COMMANDS": str(self._commands), "OMP_NUM_THREADS": "1", "COLUMNS": "120"}
        passed = {
            name: os.environ[name] for name in ("LANG", "QUORATE_DATA", "TRITON_INTERPRET") if os.environ.get(name)
        }
        self._env = {"PATH": f"{self._commands}:{os.environ['PATH']}", "QUORATE_EXPERIMENTS": "0", **passed, **own}
        self._state.write_text(f"cd {shlex.quote(str(self.home))}\n")

    def write(self, file: File) -> None:
        """Write a file that the page shows."""
        path = self.home / file.name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(_nearby(file.text))

    def clone(self, name: str) -> None:
        """Copy what a clone of the repository holds, as far as readers use it."""
        for each in CLONED:
            copy = shutil.copytree if (ROOT / each).is_dir() else shutil.copy
            (self.home / name).mkdir(exist_ok=True)
            copy(ROOT / each, self.home / name / each)

    def run(self, command: Command, options: str = "") -> None:
        """Run a command, and compare its exit status and its output with the page's.

        Args:
            options: are added to make it quick.
        """
        if re.match(_JOINING, command.text):
            self._joining.append(command)  # later, so that one finds the server still running
            return
        if not re.match(_BESIDE, command.text) and not self._continues_a_federation(command):
            self._finish_trainings()
        text = self._typed(command.text) + options
        if outside := _OUTSIDE.search(text.replace(str(self.folder), ".")):
            self.problems.append(
                f"line {command.line}: `{outside[0]}` is outside the reader's folder: name it relative to it"
            )
            return
        if missing := next(
            (each for each in self._missing if re.search(rf"(?<![\w/]){re.escape(each)}\b", text)), None
        ):
            self.lacking.append(f"line {command.line}: `{missing}` is missing")
            return
        if re.match(LASTING, command.text) or self._continues_a_federation(command):
            self._start(command, text)
            return
        if text.startswith("quorate federation approve"):
            text = f"until {text} 2> /dev/null; do sleep 1; done"  # a reader waits for the request to arrive
        output = self._output()
        started = self._shell(
            f"{text}\n{{ status=$?; export -p; echo cd \"'$PWD'\"; }} > '{self._state}'; exit $status", output
        )
        status = started.wait(_SECONDS)
        self._check(command, status, output.read_text())

    def end(self) -> None:
        """Let trainings end, and stop servers."""
        try:
            self._finish_trainings()
            for each in self._background:
                if each.ended() is None:
                    os.kill(each.started.process, signal.SIGTERM)  # as Ctrl-C
                self._check(each.command, each.ended(20), each.output.read_text(), stopped=True)
        finally:
            for started in self._started:
                started.close()

    def _start(self, command: Command, text: str) -> Background:
        """Start a command that lasts; wait until it answers or has ended."""
        if "--as" not in text and text.startswith("quorate serve"):
            self._stop("quorate serve")
        output = self._output()
        background = Background(command, output, self._shell(f"exec {text}", output))
        self._background.append(background)
        until = time.monotonic() + _SECONDS
        while not re.search(r":\d{4,5}\b", output.read_text()) and time.monotonic() < until:
            if re.match(_CLIENTS, command.text) or background.ended(0.05) is not None:
                break
        self._learn(command, output.read_text())
        return background

    def _continues_a_federation(self, command: Command) -> bool:
        """Return whether this is the server of clients that are still to come, which an operator had stopped."""
        return command.text.startswith("quorate resume") and bool(self._joining)

    def _stop(self, words: str) -> None:
        for each in self._background:
            if each.command.text.startswith(words) and "--as" not in each.command.text and each.ended() is None:
                os.kill(each.started.process, signal.SIGTERM)
                each.ended(20)

    def _finish_trainings(self) -> None:
        """Have the clients join, and wait until their trainings have ended."""
        joining, self._joining = self._joining, []
        if not joining:
            return
        clients = [self._start(command, self._typed(command.text)) for command in joining]
        servers = [each for each in self._background if re.match(_TRAINING, each.command.text)]
        for each in [*servers, *clients]:
            if each.ended(_SECONDS / 3) is None:
                printed = each.output.read_text()[-_SHOWN:]
                self.problems.append(f"line {each.command.line}: `{each.command.text}` does not end:\n{printed}")
                for other in [*servers, *clients]:
                    other.started.close()
                    self._background.remove(other)
                return

    def _shell(self, script: str, output: Path) -> Started:
        """Have bash run a script where the last one has ended: in its folder, and with its variables."""
        whole = f"set -a; . '{self._state}'; {script}"
        with output.open("wb") as file, open(os.devnull) as nothing:
            numbers = (nothing.fileno(), file.fileno(), file.fileno())
            self._started.append(Started(str(self.server), ["bash", "-c", whole], str(self.home), self._env, numbers))
        return self._started[-1]

    def _output(self) -> Path:
        self._count += 1
        path = self.folder / f"output-{self._count}.txt"
        path.touch()
        return path

    def _typed(self, text: str) -> str:
        """Return a command with this session's folders, keys and addresses in place of the page's."""
        for shown, real in self._names.items():
            text = re.sub(rf"\b{shown[:6]}[0-9a-f]*(?:\.\.\.)?", real, text)
        text = re.sub(r"--data (?:FOLDER|DATA)\b", "", _nearby(text))  # the environment names it, or none
        if text.startswith("quorate volunteer join"):
            printed = "".join(each.output.read_text() for each in self._background)
            text = re.sub(r"\S+:\d+/\S+", (re.findall(r"\S+:\d+/[\w-]+(?=\s)", printed) or ["ADDRESS"])[-1], text)
        text = text.replace("/srv/", f"{self.home}/srv/")
        if re.search(r"\bRUN\b", text):
            runs = sorted(self.home.rglob("run.json"), key=lambda path: path.stat().st_mtime)
            text = re.sub(r"\bRUN\b", str(runs[-1].parent) if runs else "RUN", text)
        return text

    def _learn(self, command: Command, output: str) -> None:
        """Remember which keys and numbers stand for those that the page shows."""
        shown, real = (re.findall(r"\b(?=[a-f]*\d)[0-9a-f]{16,}\b", text) for text in (command.printed, output))
        self._names.update(zip(shown, real, strict=False))

    def _check(self, command: Command, status: int | None, output: str, stopped: bool = False) -> None:
        """Note what is wrong with an exit status and an output."""
        failed = status != 0 or re.search(r"^(?:error: |Traceback )", output, re.MULTILINE) is not None
        if stopped and status in (130, 143, -signal.SIGTERM):
            failed = "Traceback" in output
        self._learn(command, output)
        said = f"line {command.line}: `{command.text}`"
        if failed and not command.fails and (lacks := re.search(_LACKS, output)):
            self.lacking.append(f"{said}: {lacks[0]}")
            self._missing.update(re.findall(r"--out[ =](\S+)", command.text) or ["RUN"])
        elif failed != command.fails:
            what = "ended well, unlike the page says" if command.fails else f"failed with status {status}"
            self.problems.append(f"{said} {what}:\n{output[-_SHOWN:]}")
        elif (words := first_words(command.printed)) not in " ".join(output.split()):
            self.problems.append(f"{said} does not print `{words}`:\n{output[:_SHOWN]}")


def first_words(printed: str) -> str:
    """Return the words before the first number or path of an example."""
    words = printed.strip().split("\n")[0].split()
    return " ".join(words[: next((place for place, each in enumerate(words) if re.search(r"[\d/]|\.\.", each)), None)])


def _nearby(text: str) -> str:
    """Replace other machines by this one."""
    text = re.sub(r"\b(?:[\w-]+\.)*example\.(?:org|com|net)\b", "localhost", text)
    return re.sub(r"(?<![\d.])(?!127\.|0\.0\.0\.0)\d{1,3}(?:\.\d{1,3}){3}(?![\d.])", "127.0.0.1", text)


@contextmanager
def fork_server(folder: Path) -> Iterator[Path]:
    """Start the server that `Session` needs."""
    where, own = folder / "server", ["unshare", "--map-root-user", "--net"]
    trial = [*own, sys.executable, "-IS", str(ROOT / "tests/docs/loopback.py")]
    isolated = shutil.which("unshare") and subprocess.run(trial, capture_output=True, check=False).returncode == 0
    command = [*(own if isolated else []), sys.executable, "-m", "tests.docs.fork_server", str(where)]
    env = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
    with subprocess.Popen(command, cwd=ROOT, env=env, stdin=subprocess.PIPE, start_new_session=True) as process:
        try:
            while not where.exists():
                assert process.poll() is None, "the server of commands has ended"
                time.sleep(0.02)
            yield where
        finally:
            assert process.stdin is not None
            process.stdin.close()
