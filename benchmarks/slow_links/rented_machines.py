"""A plain loop with `federation=`, on distant machines that fail or lie.

The server and each worker have a link of 100 Mbit/s, with 150 ms round trip. Each worker begins in an empty folder;
with `--netlab`, it accepts no inbound connection. The script is the GPT of `second_machine`, with `"auto"`.
`failures` trains 1.9 million parameters on three workers, kills one of them every minute and the server once, and
repeats the run undisturbed, with as many tokens. `liar` trains 0.5 million on five, of which one reverses its updates,
and multiplies them by 1 or by 10. QUORATE_DATA names the folder of the text.

Reading: A plain loop trains a GPT with `federation=`, on emulated links with a round trip of 150 ms. Each row is one
run, so a difference of a few tenths of a percent may be chance.

In the first table, a worker is killed every minute, and the server once. The loss is compared with that of an
undisturbed run on as many tokens. The longest pause leaves out the server's restart and the end of the run.

In the second table, one of five workers reverses its updates, and may also enlarge them. The row names the aggregator
and the liar's factor.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from itertools import pairwise
from typing import Any, NamedTuple

import torch
from torch import nn

import quorate
from benchmarks.support import labs, rented_lab
from benchmarks.support.figures import data_folder, figure, run
from benchmarks.support.second_machine_jobs import LENGTH, TEXT, Gpt, make_schedule, split_rows
from quorate.programs.rounds.averager import ServerAverager

LINK = labs.Link("100mbit", "75ms", 12.5e6, 0.075, "100 Mbit/s, 150 ms round trip")
KILL_SECONDS = 60.0


class Job(NamedTuple):
    """The script of one worker, which multiplies its updates by `factor`."""

    workers: int
    steps: int
    width: int
    layers: int
    aggregator: str = "mean"
    factor: float = 1.0


def forge_updates(factor: float) -> None:
    """Make this process multiply the scales of the changes that it sends, and train on as if it had not."""
    connect = ServerAverager.connect

    async def connect_as_liar(averager: ServerAverager) -> None:
        await connect(averager)
        send = averager._link.send

        def send_forged(packet: Any) -> None:
            forged = {name: (each[0], factor * each[1]) for name, each in packet.tensors.items() if len(each) == 2}
            send(packet._replace(tensors={**packet.tensors, **forged}))

        averager._link.send = send_forged

    ServerAverager.connect = connect_as_liar


def work(job: Job) -> None:
    """Train as one worker; print a JSON line for each step, and one with the result."""
    train, test = split_rows(torch.tensor(list((data_folder() / TEXT).read_bytes())), LENGTH + 1, 40)
    torch.manual_seed(0)
    model = Gpt(job.width, job.layers, job.width // 64)
    optimizer = torch.optim.AdamW(model.parameters(), 7e-4, betas=(0.9, 0.95), fused=True)
    schedule = make_schedule(optimizer, job.steps)
    if job.factor != 1:
        forge_updates(job.factor)
    settings = {"steps": job.steps, "workers": job.workers, "aggregator": job.aggregator}
    with quorate.distributed(model, optimizer, "auto", federation=os.environ["INVITATION"], **settings):
        for _ in range(job.steps):
            print(json.dumps({"time": time.time()}), flush=True)
            optimizer.zero_grad()
            model(train[torch.randint(len(train), (8,))]).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            schedule.step()
    with torch.no_grad():
        print(json.dumps({"loss": float(model(test))}), flush=True)


def train(netlab: str, job: Job) -> float:
    """Return the held-out loss of a run without failures, in which the second worker has the job's `factor`."""
    jobs = [job if number == 1 else job._replace(factor=1.0) for number in range(job.workers)]
    with rented_lab.start(netlab, __file__, jobs, LINK) as machines:
        return machines.finish()[0]["loss"]


def report(table: str, row: str, column: str, value: float, target: float | None = None, **more: Any) -> None:
    """Record a cell of a table."""
    figure(f"{row}: {column}", value, target, table=table, row=row, column=column, **more)


def disturb(machines: rented_lab.Machines, job: Job) -> tuple[int, tuple[float, float]]:
    """Kill processes until the last steps; return the number of killed workers, and when the server was away."""
    killed = 0
    outage = (0.0, 0.0)
    began = time.time()
    while machines.read_step() < 0.9 * job.steps and machines.processes[rented_lab.SERVER].poll() is None:
        time.sleep(0.5)
        if time.time() > began + (killed + 1) * KILL_SECONDS:
            machines.restart(killed % job.workers)
            killed += 1
        if not any(outage) and time.time() > began + 1.5 * KILL_SECONDS:
            machines.restart(rented_lab.SERVER)
            outage = (time.time() - 1, time.time() + KILL_SECONDS / 3)
    return killed, outage


def measure_failures(netlab: str, steps: int) -> None:
    """Record what killed workers and a killed server cost."""
    job = Job(3, steps, width=192, layers=4)
    with rented_lab.start(netlab, __file__, [job] * job.workers, LINK) as machines:
        killed, outage = disturb(machines, job)
        loss = machines.finish()[0]["loss"]
        times = [[line["time"] for line in lines if "time" in line] for lines in machines.read_outputs()]
    gaps = [(first, second - first) for own in times for first, second in pairwise(own[:-1])]
    pause = max(gap for start, gap in gaps if not outage[0] < start < outage[1])
    batches = sum(map(len, times))
    clean = train(netlab, job._replace(steps=round(batches / job.workers)))
    table = "three workers"
    row = f"{job.steps} steps; killed: {killed} workers, {int(any(outage))} server"
    report(table, row, "held-out loss", loss, batches=batches)
    report(table, row, "above an undisturbed run", 100 * (loss / clean - 1), 3, at_least=False, unit="%", clean=clean)
    report(table, row, "longest pause", pause, unit="s")


def measure_liar(netlab: str, steps: int) -> None:
    """Record the loss with one worker of five that reverses its updates."""
    job = Job(5, steps * 3 // 5, width=128, layers=2)
    clean = train(netlab, job)
    for name, factor, target in (("multi_krum", -1, 3), ("multi_krum", -10, 3), ("mean", -1, None)):
        loss = train(netlab, job._replace(factor=factor, aggregator=name))
        more = {"at_least": False, "unit": "%", "loss": loss, "clean": clean}
        row = f"`{name}`; updates times {factor}"
        report("one liar of five", row, "loss above five honest ones", 100 * (loss / clean - 1), target, **more)


PARTS = {"failures": measure_failures, "liar": measure_liar}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a tenth of the steps")
    parser.add_argument("--part", choices=PARTS, default="failures")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(Job(*json.loads(options.worker)))
        return
    netlab = rented_lab.require_lab(options.netlab, TEXT)
    PARTS[options.part](netlab, 100 if options.quick else 1000)


if __name__ == "__main__":
    run(main)
