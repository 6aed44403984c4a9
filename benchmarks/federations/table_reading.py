"""Are tables of a million rows read as fast as by polars?

A table has 20 columns of numbers with one to six decimals, a few with missing values, five of categories, three of
dates and two of whole numbers, as UTF-8 with commas, and as German programs write it (`1.234,56;31.12.2024`). The task
`table` and `polars.read_csv`, which infers types, read the same file in turn, each in a new process. `--quick` reads
100,000 rows twice.

Reading: processor time of all threads, and the peak of memory above that of the process before it reads. `table`
returns encoded inputs, polars a data frame, in which German numbers and all dates are still texts.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import polars as pl

from benchmarks.support.figures import figure, quartiles, run
from benchmarks.support.paths import python_command
from quorate.tasks.table import table

ROWS = 1_000_000
REPEATS = 5
SEPARATORS = {"commas": ",", "German": ";"}
MOST = {"commas": 2.0, "German": 6.0}  # times polars' processor time


def generated(rows: int) -> pl.DataFrame:
    """Return a table of texts as programs write them, with decimal points and ISO dates."""
    rng = np.random.default_rng(0)
    days = pl.Series(np.arange(np.datetime64("2015-01-01"), np.datetime64("2025-01-01")))
    columns = dict[str, pl.Series]()
    for place in range(20):
        size, decimals = 10.0 ** (place % 5), place % 6 + 1
        numbers = pl.Series(rng.lognormal(np.log(size), 1, rows).clip(max=99_999).round(decimals))
        missing = pl.Series(rng.random(rows) < (0.05 if place % 4 == 3 else 0.0))
        columns[f"measure {place}"] = numbers.set(missing, None)
    for name, count in {"group": 2, "type": 3, "ward": 5, "region": 10, "city": 40}.items():
        columns[name] = pl.Series([f"{name} {each}" for each in range(count)]).gather(rng.integers(0, count, rows))
    for place in range(3):
        columns[f"day {place}"] = days.gather(rng.integers(0, len(days), rows))
    columns["age"], columns["visits"] = (pl.Series(rng.integers(0, most, rows)) for most in (100, 5000))
    return pl.DataFrame(columns)


def german(frame: pl.DataFrame) -> pl.DataFrame:
    """Return a table with decimal commas, points between thousands, and the day first."""
    columns = list[pl.Series]()
    for each in frame:
        if each.dtype == pl.Date:
            each = each.dt.strftime("%d.%m.%Y")
        elif each.dtype == pl.Float64:
            text = each.cast(pl.String).str.replace(".", ",", literal=True)
            each = text.str.replace(r"(\d)(\d{3}),", "$1.$2,")
        columns.append(each)
    return pl.DataFrame(columns)


def write(rows: int, form: str, folder: Path) -> Path:
    """Write a table, and return its path."""
    path = folder / f"{form}{rows}.csv"
    frame = generated(rows)
    (frame if form == "commas" else german(frame)).write_csv(path, separator=SEPARATORS[form])
    return path


def read(reader: str, path: Path, separator: str) -> None:
    """Read a table in this process, and print its processor time and peak of memory."""
    readers: dict[str, Callable[[], object]] = {
        "polars": lambda: pl.read_csv(path, separator=separator),
        "table": lambda: table(file=path.name, target="group", data=path.parent, recipe_folder=path.parent),
    }
    Path("/proc/self/clear_refs").write_text("5")  # the peak starts anew
    before, began = own_memory("VmRSS"), time.process_time()
    found = readers[reader]()
    print(json.dumps({"seconds": time.process_time() - began, "peak": own_memory("VmHWM") - before}), flush=True)
    del found


def own_memory(field: str) -> int:
    """Return a figure of this process's memory in bytes."""
    return int(Path("/proc/self/status").read_text().split(f"{field}:")[1].split()[0]) << 10


def measured(path: Path, separator: str, repeats: int) -> dict[str, list[dict[str, float]]]:
    """Return what both readers take, in alternating runs."""
    found: dict[str, list[dict[str, float]]] = {"polars": [], "table": []}
    for _ in range(repeats):
        for reader, runs in found.items():
            command = [*python_command(__file__), "--read", reader, str(path), separator]
            runs.append(json.loads(subprocess.run(command, check=True, capture_output=True, text=True).stdout))
    return found


def compared(form: str, rows: int, size: int, runs: Mapping[str, Sequence[Mapping[str, float]]]) -> dict[str, float]:
    """Print what both readers take, and return the medians of `table`.

    Args:
        size: of the file, in bytes.
    """
    what, asked = f"{form}, {rows:,} rows", rows == ROWS
    place: dict[str, Any] = {"table": "table", "row": f"{what}, {size / 1e6:.0f} MB"}
    for reader, each in runs.items():
        low, middle, high = quartiles([one["seconds"] for one in each])
        figure(f"{what}: {reader}", middle, unit="s", quartiles=(low, high), column=f"`{reader}`", **place)
    ratios = [one["seconds"] / other["seconds"] for one, other in zip(runs["table"], runs["polars"], strict=True)]
    low, middle, high = quartiles(ratios)
    place |= {"at_least": False, "unit": "x"}
    most = MOST[form] if asked else None
    figure(f"{what}: time over polars'", middle, most, quartiles=(low, high), column="ratio", **place)
    found = {key: statistics.median(one[key] for one in runs["table"]) for key in ("seconds", "peak")}
    figure(f"{what}: memory over size", found["peak"] / size, 4.0 if asked else None, column="memory / file", **place)
    return found


def main() -> None:
    """Measure both readers on tables of both forms, and of two lengths."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="100,000 rows, read twice")
    parser.add_argument("--read", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.read:
        reader, path, separator = options.read
        read(reader, Path(path), separator)
        return
    lengths = (ROWS // 10,) if options.quick else (ROWS // 10, ROWS)
    for form, separator in SEPARATORS.items():
        medians = list[dict[str, float]]()
        for rows in lengths:
            with TemporaryDirectory() as folder:
                path = write(rows, form, Path(folder))
                size, runs = path.stat().st_size, measured(path, separator, 2 if options.quick else REPEATS)
            medians.append(compared(form, rows, size, runs))
        for key in medians[0] if len(medians) == 2 else ():
            growth = medians[1][key] / medians[0][key]
            figure(f"{form}: {key} for ten times the rows", growth, 11.0, at_least=False, unit="x")


if __name__ == "__main__":
    run(main)
