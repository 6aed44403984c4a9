"""The simulated gain of 2 to 64 machines over one, for three budgets.

The training and the gain are those of `eight_machines`, for its first seed. The program `auto` chooses as in a script.
A full run draws `docs/benchmarks/gain.svg`, with the stored real runs of `eight_machines` as points.

Reading: The same gain, simulated with one seed. The simulator gives a message no fixed cost, so it is too optimistic
for small models on the slowest links.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from itertools import product
from pathlib import Path

from benchmarks.slow_links.eight_machines import CASES, make_link
from benchmarks.support import rented_forecast
from benchmarks.support.figures import data_folder, figure, run, skip
from benchmarks.support.one_machine import STEP_SECONDS, Job, OneMachine
from benchmarks.support.paths import RESULTS, ROOT
from benchmarks.support.second_machine_jobs import TEXT

BUDGETS = (4.0, 0.4, 0.04)
WORKERS = (2, 4, 8, 16, 64)
REAL = ("two", "four", "eight", "slower", "slowest")


def simulate(workers: int, bits: float, steps: int, rate: float) -> dict[str, float]:
    """Return the time and the held-out loss of a process group."""
    link = make_link("gpt", bits)
    return rented_forecast.simulate("small", workers, steps, 0, rate, STEP_SECONDS, link, has_server=False)


def draw(gains: dict[tuple[int, float], float], path: Path) -> None:
    """Write the chart of the simulated gains, by workers and budget."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    stored = json.loads((RESULTS / "eight_machines.json").read_text())
    measured = {each["figure"]: each["value"] for result in stored for each in result["figures"]}
    chart = Figure((6.4, 3.8), layout="constrained")
    axes = chart.subplots()
    for bits in BUDGETS:
        (line,) = axes.plot([1, *WORKERS], [1, *(gains[each, bits] for each in WORKERS)], label=f"{bits:g} bits")
        for case in (CASES[name] for name in REAL if CASES[name].bits == bits):
            axes.plot(case.workers, measured[f"{case.label}: gain"], "o", color=line.get_color())
    axes.plot([], [], "o", color="gray", label="real processes")
    axes.axhline(1, color="gray", linewidth=0.5)
    axes.set_xscale("log", base=2)
    axes.set_xticks([1, *WORKERS], [str(each) for each in (1, *WORKERS)])
    axes.set(xlabel="machines", ylabel="gain over one machine", ylim=(0, None))
    axes.legend(title="budget for each parameter and step", frameon=False)
    axes.spines[["top", "right"]].set_visible(False)
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "gain"}):
        chart.savefig(path, metadata={"Date": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="60 steps, up to four machines, and no chart")
    parser.add_argument("--store", type=Path, help="file that keeps the losses of one machine")
    options = parser.parse_args()
    data = data_folder()
    if data is None or not (data / TEXT).exists():
        skip(f"needs {TEXT} in the folder that QUORATE_DATA names")
    steps, sizes = (60, WORKERS[:2]) if options.quick else (500, WORKERS)
    one = OneMachine(steps, options.store)
    rate = one.find_rate("gpt")
    points = list(product(reversed(sizes), BUDGETS))  # the longest first
    with ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as pool:
        calls = {point: pool.submit(simulate, *point, steps, rate) for point in points}
    gains = {}
    for workers, bits in product(sizes, BUDGETS):
        result = calls[workers, bits].result()
        (alone,) = one.find_seconds([Job("gpt", steps, 0, rate)], [result["loss"]])
        gains[workers, bits] = alone / result["seconds"]
        place = {"table": "machines", "row": str(workers), "column": f"{bits:g} bits"}
        figure(f"{workers} machines, {bits:g} bits: gain", gains[workers, bits], result=result, **place)
    if not options.quick:
        draw(gains, ROOT / "docs" / "benchmarks" / "gain.svg")


if __name__ == "__main__":
    run(main)
