"""Do `quorate check` and `quorate run` agree on which recipes run, and why others don't?

    python -m benchmarks.diagnostics.check_agrees                        # ready recipes, 1/50 of the steps: 10 minutes
    python -m benchmarks.diagnostics.check_agrees --divide 1 FOLDER ...  # recipes, or folders with some, as they are

Both commands have to end with the same status and message. Data sets are those of QUORATE_DATA.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
import tempfile
import traceback
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import NamedTuple, NoReturn

from benchmarks.same_results import shorten
from benchmarks.support.figures import data_folder, figure, run
from benchmarks.support.paths import ROOT
from quorate.cli.commands import main as quorate

_IMPORTED = [
    *("quorate.cli.inspect", "quorate.cli.runs", "quorate.runs.engines.simulator", "quorate.runs.forecast"),
    *("quorate.runs.federation.simulation", "quorate.runs.federation.checks.forecast", "quorate.runs.report.page"),
    *("sklearn.datasets", "tensorboardX", "plotly.graph_objs._figure", "plotly.graph_objs._scatter", "plotly.subplots"),
]
"""Modules that most commands need: once, in place of once a command."""


class Outcome(NamedTuple):
    """How a command has ended.

    Args:
        status: its exit status; negative: the signal that has ended it.
        message: why it has failed, in a line; "" if it has not.
    """

    status: int
    message: str


def recipes(given: list[Path]) -> Iterator[Path]:
    """Yield recipes, and those in folders: TOML files with a program."""
    for path in given:
        found = sorted(path.rglob("*.toml")) if path.is_dir() else [path]
        yield from (each for each in found if not path.is_dir() or "[program]" in each.read_text())


def outcome(words: list[object], folder: Path, seconds: int) -> Outcome:
    """Run a command in a folder, in a copy of this process, which has imported torch."""
    with tempfile.TemporaryFile("w+") as output:
        process = os.fork()
        if not process:
            _become(list(map(str, words)), folder, output.fileno(), seconds)
        status = os.waitstatus_to_exitcode(os.waitpid(process, 0)[1])
        output.seek(0)
        return Outcome(status, _reason(output.read()) if status else "")


def _become(words: list[str], folder: Path, output: int, seconds: int) -> NoReturn:
    status = 1
    try:
        signal.alarm(seconds)
        os.chdir(folder)
        for stream in (1, 2):
            os.dup2(output, stream)
        sys.argv = ["quorate", *words]
        quorate()
        status = 0
    except SystemExit as end:
        if isinstance(end.code, str):
            print(end.code, file=sys.stderr)
        status = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


def _reason(output: str) -> str:
    """Return the message of an error, with its hint and without the state of the run; else the last line."""
    lines = output.rstrip().splitlines()
    start = next((place for place, line in enumerate(lines) if line.startswith("error: ")), None)
    if start is None:
        return lines[-1] if lines else ""
    end = next((place for place, line in enumerate(lines) if place > start and line.startswith("run: ")), len(lines))
    return " ".join(" ".join(lines[start:end]).split())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("recipes", nargs="*", type=Path, default=[ROOT / "recipes"])
    parser.add_argument("--divide", type=int, default=50, help="divide the number of steps or rounds")
    parser.add_argument("--seconds", type=int, default=600, help="that a command may take")
    given, same, different, undecided = parser.parse_args(), 0, list[str](), list[str]()
    for module in _IMPORTED:
        import_module(module)
    data = data_folder()
    options = [] if data is None else ["--data", data.resolve()]
    for recipe in recipes(given.recipes):
        with tempfile.TemporaryDirectory() as folder:
            copy = Path(shutil.copytree(recipe.resolve().parent, Path(folder, "copy"))) / recipe.name
            if given.divide > 1:
                shorten(copy, given.divide)
            checked = outcome(["check", copy.name, *options], copy.parent, given.seconds)
            ran = outcome(["run", copy.name, *options, "--out", Path(folder, "run")], copy.parent, given.seconds)
        if -signal.SIGALRM in (checked.status, ran.status):
            undecided.append(str(recipe))
            print(f"{recipe}: not decided in {given.seconds} s", flush=True)
        elif checked == ran:
            same += 1
            print(f"{recipe}: {'both run' if not ran.status else f'both refuse: {ran.message}'}", flush=True)
        else:
            different.append(str(recipe))
            print(f"{recipe}: DIFFERENT\n  check: {checked}\n  run:   {ran}", flush=True)
    figure("recipes on which `check` and `run` agree", same)
    figure("recipes on which they don't", len(different), 0, at_least=False, recipes=different)
    figure("recipes that take too long", len(undecided), recipes=undecided)


if __name__ == "__main__":
    run(main)
