"""The time of a script with `secure_aggregation=True`, against the same script without it.

QUORATE_DATA names the folder of the data.

Reading: Each [workload](workloads.md#ordinary-scripts) runs twice with `federation=`, with and without
`secure_aggregation=True`. A cell is the value with masks divided by that without, so 1 means that masks cost nothing.
The processes are real, the links are emulated, and steps are padded by sleeping.

`"diloco"` trains `wide` on four workers at 100 Mbit/s, in six periods of 50 steps that take 0.15 s each. `"auto"` has
eight workers with `split_work`. Masked messages are larger, so its masked runs get a [budget](../benchmarks.md#budget)
of 16 bits, and the others 4 bits. Its ratios thus show the cost that remains on a link four times as fast.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path

from benchmarks.slow_links.finish_sooner import SECONDS
from benchmarks.support import ordinary_workloads, rented_lab
from benchmarks.support.figures import figure, run
from benchmarks.support.ordinary_runs import Job, Runs


def compare(runs: Runs, row: str, job: Job, link_factor: int = 1) -> None:
    """Record a job without masks, and with them on a link that is some times as fast."""
    plain = runs.run(job)
    settings = json.dumps(json.loads(job.settings) | {"secure_aggregation": True})
    masked = runs.run(job._replace(settings=settings, link=(link_factor * job.link[0], job.link[1])))
    for column, name in (("time", "seconds"), ("held-out loss", "metric")):
        values = [getattr(each, name) for each in (masked, plain)]
        ratio = values[0] / values[1]
        place = {"table": "with masks, over without", "row": row, "column": column}
        figure(f"{row}: {column}", ratio, text=f"{ratio:.2f}", values=values, idle=masked.idle, **place)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a fifth of each run")
    parser.add_argument("--workload", nargs="+", default=("ratings", "vae"), help='those of "auto"')
    parser.add_argument("--store", type=Path, help="file that keeps finished runs, so that a series can continue")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    options = parser.parse_args()
    runs = Runs(rented_lab.require_lab(options.netlab, *ordinary_workloads.FILES), options.store, None)
    share = 0.2 if options.quick else 1.0
    wide = Job("wide", "federation", 4, share=share, step=0.15, link=(100_000, "10ms"))
    for row, settings in (('`"diloco"`', {}), ('`"diloco"` with `overlap=0`', {"overlap": 0})):
        compare(runs, row, wide._replace(settings=json.dumps({"program": "diloco", **settings})))
    for workload in options.workload:
        step = 8 * SECONDS[workload]
        bits = 4 * sum(each.numel() for each in runs.find_workload(workload)().model.parameters())
        job = Job(workload, "federation", 8, share=share, step=step, link=(round(bits / step / 1000), "10ms"))
        compare(runs, f'`"auto"`: {workload}', job, link_factor=4)


if __name__ == "__main__":
    run(main)
