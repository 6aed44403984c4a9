"""The speed-up of `split_work` on nodes of several processes, with whole models and with FSDP2.

QUORATE_DATA names the folder of the data.

Reading: `2 x 4` means two nodes with four processes each, where a process stands for a GPU. Each node has one emulated
link with the given [budget](../benchmarks.md#budget), and its own processes communicate through loopback. A single
node, such as `1 x 4`, needs no link. The [speed-up](../benchmarks.md#speed-up) is over one process, on the
[workload](workloads.md#ordinary-scripts) that the row names. The last column says whether the model is [as
good](../benchmarks.md#as-good).

With FSDP2, the speed-up is over one node of two processes, which divide one machine's batch. HSDP is PyTorch's
`fully_shard` with a mesh of both nodes. It makes half the steps, of which 5 % were timed, and its model was not judged.

All processes share two cores. Those of a node wait for each other in every step, so they all need the cores at the same
time, which lowers the speed-up. With longer steps, that cost counts less. The table of step times shows how much of it
plain PyTorch has, too, if it only averages the parameters within each node and sends nothing.
"""

from __future__ import annotations

import argparse
import json
import re
from pathlib import Path

from benchmarks.slow_links.finish_sooner import SECONDS, find_target
from benchmarks.support import ordinary_workloads, rented_lab
from benchmarks.support.figures import figure, run
from benchmarks.support.ordinary_runs import Job, Runs
from benchmarks.support.speed_ups import record_speed_up

LAYOUTS = {
    "8 x 1": (1,) * 8,
    "4 x 2": (2,) * 4,
    "2 x 4": (4, 4),
    "4, 2 and 1": (4, 2, 1),
    "1 x 4": (4,),
    "1 x 2": (2,),
}
TRANSPORTS = {"auto": "process group", "federation": "`federation=`"}
_TIMED = 0.05  # the share of a run from which the time of all its steps follows
_FIXED_ROUNDS = {"program": "streaming_sgd", "fragments": 2, "codec": "int2", "adaptive_rate": True}


def make_job(runs: Runs, workload: str, way: str, nodes: tuple[int, ...], bits: float, length: float = 1.0) -> Job:
    """Return a whole run on some nodes, with steps of some times the usual length; a single node has no link."""
    step = round(8 * SECONDS[workload] * length, 3)
    parameters = sum(each.numel() for each in runs.find_workload(workload)().model.parameters())
    link = (round(bits * parameters / step / 1000), "10ms") if len(nodes) > 1 else None
    return Job(workload, way, len(nodes), step=step, link=link, nodes=nodes)


def show(runs: Runs, job: Job, alone: Job, table: str, layout: str, goal: float | None = None) -> None:
    """Record the speed-up of a job over a timed part of another one."""
    steps = runs.run(Job(job.workload, share=job.share)).steps
    seconds = runs.run(alone).count_seconds(steps)
    many = runs.run(job)
    limit = find_target(runs, [Job(job.workload, share=job.share)], many.metric)
    gain = seconds / many.seconds
    more = {"steps": many.steps, "seconds": many.seconds, "idle": many.idle}
    row = f"{job.workload}, {layout}"
    record_speed_up(row, [gain], [many.metric], limit, table=table, row=row, goal=goal, **more)


def show_whole(runs: Runs, workload: str, options: argparse.Namespace) -> None:
    """Record the speed-ups with whole models."""
    table = f"whole models, {TRANSPORTS[options.way]}"
    if options.length != 1:
        table += f", steps {options.length:g} times as long"
    for name in options.layout:
        for bits in options.bits if len(LAYOUTS[name]) > 1 else options.bits[:1]:
            job = make_job(runs, workload, options.way, LAYOUTS[name], bits, options.length)
            job = job._replace(share=options.share)
            row = name if job.link is None else f"{name} at {bits:g} bits"
            alone = Job(workload, step=job.step, share=_TIMED)
            show(runs, job, alone, table, row)


def show_sharded(runs: Runs, workload: str, options: argparse.Namespace) -> None:
    """Record the speed-ups of two nodes with FSDP2."""
    table = "2 x 2 with FSDP2 at 4 bits"
    job = make_job(runs, workload, options.way, (2, 2), 4.0)._replace(shards="within nodes", share=options.share)
    alone = job._replace(way="ddp", workers=1, nodes=(2,), link=None, share=_TIMED)
    show(runs, job, alone, table, TRANSPORTS[options.way], goal=1.5)
    steps = runs.run(Job(workload)).steps
    hybrid = runs.run(job._replace(way="ddp", shards="hybrid", share=_TIMED))
    gain = runs.run(alone).count_seconds(steps) / hybrid.count_seconds(steps // 2)
    row = f"{workload}, PyTorch's HSDP"
    figure(row, gain, table=table, row=row, column="speed-up", text=f"{gain:.2f}")


def show_bytes(runs: Runs, workload: str, options: argparse.Namespace) -> None:
    """Record what the first node sends in a step, with equal rounds."""
    sent = []
    for nodes in ((4, 4), (1, 1)):
        job = make_job(runs, workload, options.way, nodes, 4.0)
        log = runs.run(job._replace(share=0.1, settings=json.dumps(_FIXED_ROUNDS))).log
        sent.append(int(re.findall(r"^bytes of a step (\d+)", log, re.MULTILINE)[0]))
    place = {"table": "bytes on a node's link, 2 x 4 over 2 x 1", "row": TRANSPORTS[options.way], "column": workload}
    figure(f"bytes: {workload}", sent[0] / sent[1], 1.1, at_least=False, sent=sent, **place)


def show_step_times(runs: Runs, workload: str, options: argparse.Namespace) -> None:
    """Record the time of a step over that of one process, with Quorate and with the least that nodes must do."""
    rows = {
        "8 x 1": (options.way, "8 x 1"),
        "2 x 4": (options.way, "2 x 4"),
        "2 x 4, plain PyTorch's mean within each node": ("node means", "2 x 4"),
    }
    for row, (way, layout) in rows.items():
        job = make_job(runs, workload, way, LAYOUTS[layout], 4.0)._replace(share=2 * _TIMED)
        alone = runs.run(Job(workload, step=job.step, share=_TIMED))
        ratio = runs.run(job).step_seconds / alone.step_seconds
        place = {"table": "time of a step at 4 bits, over one process's", "row": row, "column": workload}
        figure(f"step of {row}: {workload}", ratio, at_least=False, **place)


CASES = {"whole": show_whole, "sharded": show_sharded, "bytes": show_bytes, "steps": show_step_times}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a tenth of one workload, on two nodes of four")
    parser.add_argument("--case", nargs="+", choices=CASES, default=["whole"])
    parser.add_argument("--workload", nargs="+", default=["ratings", "vae", "finetuning"])
    parser.add_argument("--layout", nargs="+", choices=LAYOUTS, default=list(LAYOUTS))
    parser.add_argument("--bits", nargs="+", type=float, default=[4.0, 0.4])
    parser.add_argument("--length", type=float, default=1.0, help="factor of a step's time, in the case `whole`")
    parser.add_argument("--way", choices=TRANSPORTS, default="auto")
    parser.add_argument("--store", type=Path, help="file that keeps finished runs, so that a series can continue")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    options = parser.parse_args()
    options.share = 1.0
    if options.quick:
        options.share = 0.1
        options.workload = options.workload[:1]
        options.layout = ["2 x 4"]
        options.bits = options.bits[:1]
    runs = Runs(rented_lab.require_lab(options.netlab, *ordinary_workloads.FILES), options.store, None)
    for workload in options.workload:
        for case in options.case:
            CASES[case](runs, workload, options)


if __name__ == "__main__":
    run(main)
