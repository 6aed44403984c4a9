"""What all benchmarks share: figures are printed, compared with what is asked, and stored with what they depend on.

A benchmark ends with `if __name__ == "__main__": run(main)`. `benchmarks/results/NAME.json` then holds its figures, and
`benchmarks/page.py` makes the tables of `docs/benchmarks/` from these files. Runs with `--quick` are stored in
`results/quick`, which git ignores.
"""

from __future__ import annotations

import datetime
import json
import math
import os
import platform
import shlex
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch

from benchmarks.support.paths import RESULTS, ROOT, module_name

QUICK = RESULTS / "quick"
PRINT_ONLY = "QUORATE_BENCHMARK_PRINT_ONLY"  # the environment variable that keeps figures from being stored
_BUSY = 0.25  # cores at work before or after a benchmark, from which on a machine was not idle
_recorded: list[dict[str, Any]] = []


def figure(
    name: str,
    value: float | None,
    target: float | None = None,
    *,
    at_least: bool = True,
    unit: str = "",
    table: str = "",
    row: str = "",
    column: str = "",
    text: str = "",
    **more: Any,
) -> bool:
    """Print one JSON line, and record the figure.

    Args:
        value: None if there is none, e.g. because a run diverged; `text` says why.
        target: what the value should reach, or, if not `at_least`, should not exceed.
        unit: as it is written after a number, e.g. "ms", "%".
        table: heading of the table that the page shows the figure in; figures without `row` are not shown there.
        row: of that table.
        column: of that table; "" for a table with a single column.
        text: replaces the number in the table.
        more: context, e.g. `quartiles`, which the table shows in brackets.

    Returns:
        Whether the target is met; True if there is none.
    """
    met = target is None or (value is not None and (value >= target if at_least else value <= target))
    line = {"figure": name, "value": value, "target": target, "at_least": at_least, "met": met}
    place = {"unit": unit, "table": table, "row": row, "column": column, "text": text}
    line |= {key: each for key, each in place.items() if each} | more
    _recorded.append(line)
    print(json.dumps(line), flush=True)
    return met


def run(main: Callable[[], object]) -> None:
    """Run a benchmark, and store the figures that it has recorded, if there are any.

    The ranks that a benchmark starts record none, and so store nothing.
    """
    _require_one_package()
    os.environ.setdefault("QUORATE_EXPERIMENTS", "0")  # many benchmarks train bad models on purpose
    os.environ["QUORATE_VERBOSE"] = "1"  # some benchmarks read the settings that "auto" prints
    load = _count_busy_cores()
    began = time.perf_counter()
    try:
        main()
    except KeyboardInterrupt:
        raise SystemExit("interrupted: no figures are stored") from None
    if _recorded and not os.environ.get(PRINT_ONLY):
        script = Path(sys.argv[0])
        where = QUICK if "--quick" in sys.argv else RESULTS
        facts = {
            "command": shlex.join(["python", "-m", module_name(script), *map(_portable, sys.argv[1:])]),
            "date": datetime.date.today().isoformat(),
            "commit": _commit(),
            **machine(),
            "idle": max(load, _count_busy_cores()) < _BUSY,
            "seconds": round(time.perf_counter() - began, 1),
            "figures": _recorded,
        }
        store(where / f"{script.stem}.json", facts)


def _count_busy_cores(seconds: float = 0.5) -> float:
    """Return how many cores are at work now. The load average would still show the previous benchmark."""
    if not (path := Path("/proc/stat")).exists():
        return os.getloadavg()[0]

    def read_busy_ticks() -> int:
        user, nice, system = map(int, path.read_text().split(maxsplit=4)[1:4])
        return user + nice + system

    before = read_busy_ticks()
    time.sleep(seconds)
    return (read_busy_ticks() - before) / os.sysconf("SC_CLK_TCK") / seconds


def _require_one_package() -> None:
    """End a benchmark that has imported parts of two checkouts.

    An editable installation supplies the subpackages that an earlier commit lacks, without a warning.
    """
    files = [vars(module).get("__file__") for name, module in list(sys.modules.items()) if name.startswith("quorate.")]
    for file in filter(None, files):
        package = Path(sys.modules["quorate"].__path__[0])
        if not Path(file).is_relative_to(package):
            raise SystemExit(f"error: this benchmark imports {file}, which the package in {package} does not have")


def store(path: Path, facts: dict[str, Any]) -> None:
    """Add a run to a file of results, in place of an earlier one of the same command."""
    before = json.loads(path.read_text()) if path.exists() else []
    runs = [each for each in before if each["command"] != facts["command"]] + [facts]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(runs, indent=1, default=_plain) + "\n")


def skip(why: str) -> None:
    """End a benchmark that can't run here, e.g. because a data set or a package is missing, with the reason."""
    print(json.dumps({"skipped": why}), flush=True)
    raise SystemExit(0)


def data_folder() -> Path | None:
    """Return the folder of data sets: that of QUORATE_DATA, else `../shared/data`; None if there is none."""
    given = os.environ.get("QUORATE_DATA")
    folder = Path(given) if given else ROOT.parent / "shared" / "data"
    return folder if folder.is_dir() else None


def machine() -> dict[str, Any]:
    """Return processor, cores and versions."""
    model = platform.processor() or platform.machine()
    cpu = Path("/proc/cpuinfo")
    if cpu.exists():
        names = [
            line.split(":", 1)[1].strip() for line in cpu.read_text().splitlines() if line.startswith("model name")
        ]
        model = names[0] if names else model
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return {
        "processor": model,
        "cores": cores,
        "versions": {"torch": str(torch.__version__), "python": platform.python_version()},
    }


def quartiles(values: Sequence[float]) -> tuple[float, float, float]:
    """Return the lower quartile, median and upper quartile."""
    if len(values) == 1:
        return values[0], values[0], values[0]
    low, middle, high = statistics.quantiles(values, n=4, method="inclusive")
    return low, middle, high


def _portable(word: str) -> str:
    """Return an argument without the folders of this machine."""
    path = Path(word)
    return path.name if path.is_absolute() else word


def _commit() -> str:
    """Return the short hash of the checkout's commit, "" outside of one."""
    found = subprocess.run(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, capture_output=True, text=True)
    return found.stdout.strip()


def _plain(value: object) -> object:
    """Return a value that JSON can hold."""
    if isinstance(value, torch.Tensor):
        return value.tolist()
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return str(value)
