"""Run every benchmark, one after the other, and print one table of what is met.

`make bench` runs the quick forms, each of at most a minute on an idle machine (`papers`: two). Names choose some:
`python -m benchmarks.run_all --quick overlap simulator`. Without `--quick`, full runs take hours.
"""

from __future__ import annotations

import argparse
import ast
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from rich.console import Console
from rich.table import Table

from benchmarks.support.figures import data_folder
from benchmarks.support.paths import ROOT, find_scripts, python_command

LIMIT = 180.0  # seconds of a quick run
_LAST_LINES = 4


class Outcome(NamedTuple):
    """What a benchmark has printed.

    Args:
        figures: the figures.
        problem: why it failed, or was skipped; "" if it was not.
        failed: whether it failed.
    """

    seconds: float
    figures: list[dict[str, Any]]
    problem: str = ""
    failed: bool = False


def benchmarks() -> dict[str, Path]:
    """Return all benchmarks by name: the scripts whose last statement is `run(main)`."""
    return {name: path for name, path in find_scripts().items() if _is_benchmark(path)}


def _is_benchmark(path: Path) -> bool:
    last = ast.parse(path.read_text()).body[-1]
    return isinstance(last, ast.If) and re.search(r"\brun\w*\(main\)", ast.unparse(last)) is not None


def outcome(path: Path, quick: bool) -> Outcome:
    """Run a benchmark."""
    command = [*python_command(path), *(["--quick"] if quick else [])]
    data = data_folder()
    environment = os.environ | ({} if data is None else {"QUORATE_DATA": str(data)})
    began = time.perf_counter()
    with tempfile.TemporaryFile("w+") as printed, tempfile.TemporaryFile("w+") as errors:
        process = subprocess.Popen(
            command, env=environment, stdout=printed, stderr=errors, cwd=ROOT, start_new_session=True
        )
        try:
            status = process.wait(LIMIT if quick else None)
        except subprocess.TimeoutExpired:
            return Outcome(time.perf_counter() - began, [], f"not through after {LIMIT:g} s", failed=True)
        finally:
            with suppress(ProcessLookupError):  # nor may the ranks that it has started remain
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        seconds = time.perf_counter() - began
        printed.seek(0)
        errors.seek(0)
        lines = [json.loads(line) for line in printed if line.startswith("{")]
        last = "".join(errors.readlines()[-_LAST_LINES:]).strip()
    figures = [line for line in lines if "figure" in line]
    skipped = next((str(line["skipped"]) for line in lines if "skipped" in line), "")
    if status and not figures:
        return Outcome(seconds, figures, last, failed=True)
    return Outcome(seconds, figures, skipped)


def missed(figures: list[dict[str, Any]]) -> str:
    """Return the figures that miss their targets, one a line."""
    return "\n".join(
        f"{each['figure']}: {_number(each['value'])}, {'at least' if each['at_least'] else 'at most'}"
        f" {each['target']:g} asked"
        for each in figures
        if not each["met"]
    )


def _number(value: float | None) -> str:
    return "none" if value is None else f"{value:.4g}"


def main() -> None:
    """Print the table; the exit status is 1 if a benchmark failed."""
    known = benchmarks()
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", choices=[[], *known], help="default: all")
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    table = Table("benchmark", "seconds", "met", "not met", box=None, pad_edge=False)
    console, failed = Console(), False
    for name in options.names or known:
        if console.is_terminal:
            console.print(f"{name} ...", end="\r")
        found = outcome(known[name], options.quick)
        failed |= found.failed
        asked = [each for each in found.figures if each["target"] is not None]
        met = sum(each["met"] for each in asked)
        rest = "\n".join(filter(None, [found.problem, missed(asked)]))
        table.add_row(name, f"{found.seconds:.0f}", f"{met} of {len(asked)}" if asked else "-", rest)
        console.print(f"{name:24} {found.seconds:4.0f} s", markup=False)
    console.print(table, markup=False)
    sys.exit(failed)


if __name__ == "__main__":
    main()
