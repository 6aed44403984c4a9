"""All-reduce time of gloo and of Quorate's fastest algorithm.

Four processes sum tensors of 4 B to 1 MB by gloo's own algorithm (`backend`) and by each of ours, in turn. All start at
one instant of the machine's clock; a figure is the median over repeats of the time until the last has the sum.

Reading: Four processes sum a tensor, with gloo's own all-reduce and with each of Quorate's algorithms. The tables show
the median time of gloo, and that of the fastest of Quorate's algorithms. The slow link is emulated.
"""

from __future__ import annotations

import argparse
import json
import time

import torch
import torch.distributed as dist

from benchmarks.support import labs, network
from benchmarks.support.figures import figure, quartiles, run
from quorate.core import registry
from quorate.engines.processes.coroutines import drive
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import group
from quorate.exchange.collectives.auto import choose_algorithm, on_gloo

SIZES = {4: "4 B", 10_000: "10 kB", 100_000: "100 kB", 1_000_000: "1 MB"}
LOOPBACK = 1e9, 30e-6  # bytes per second and seconds; a guess, for the predictions
NAMES = [name for name in registry.names("collective") if name not in ("auto", "load_balanced")]
"""`load_balanced` is a ring where links are equal."""


def timed(node: ProcessNode, name: str, count: int, ahead: float) -> float:
    """Return the seconds from a common start, `ahead` seconds from now, until the last rank has the sum."""
    collective, tensor = registry.find("collective", name), torch.ones(count // 4)

    async def program() -> torch.Tensor:
        return await collective(node, tensor)

    start = torch.tensor([time.perf_counter() + ahead], dtype=torch.float64)
    dist.broadcast(start, 0)
    dist.barrier()
    time.sleep(max(0.0, float(start) - time.perf_counter()))
    total = drive(program())
    took = torch.tensor([time.perf_counter() - float(start)], dtype=torch.float64)
    assert float(total[0]) == node.size
    dist.all_reduce(took, dist.ReduceOp.MAX)
    return float(took)


def worker(repeats: int, ahead: float, sizes: list[int]) -> None:
    """Time everything as one of the ranks; rank 0 prints a JSON line."""
    torch.set_num_threads(1)
    with group(timeout=120) as node:
        taken: dict[str, dict[int, list[float]]] = {name: {size: [] for size in sizes} for name in NAMES}
        for repeat in range(repeats + 1):
            for size in sizes:
                for name in NAMES if repeat % 2 else reversed(NAMES):
                    took = timed(node, name, size, ahead)
                    if repeat:  # the first is a warm-up
                        taken[name][size].append(took)
        if node.rank == 0:
            print(json.dumps(taken), flush=True)


def report(name: str, workers: int, size: int, seconds: dict[str, list[float]]) -> None:
    """Record the times of an all-reduce of so many bytes on a network.

    Args:
        seconds: by collective.
    """
    link = labs.NETWORKS[name]
    rate, delay = LOOPBACK if link is None else (link.bytes_per_second, link.seconds)
    taken = {way: quartiles(each) for way, each in seconds.items()}
    choice = choose_algorithm(workers, size, delay, rate)
    ours = min((way for way in taken if way != "backend"), key=lambda way: taken[way][1])
    figure(
        f"all-reduce of {size} B, {labs.label(name)}: backend over auto's choice ({choice})",
        taken["backend"][1] / taken[choice][1],
        ms={way: [round(1e3 * value, 3) for value in each] for way, each in taken.items()},
        predicted_ms={way: round(1e3 * on_gloo(way, workers, size, delay, rate), 3) for way in taken},
    )
    place = {"table": labs.label(name), "row": SIZES.get(size, f"{size} B")}
    prefix = f"all-reduce of {size} B, {labs.label(name)}"
    for column, way in (("gloo", "backend"), ("Quorate's fastest", ours)):
        figure(f"{prefix}: {column}", 1e3 * taken[way][1], unit="ms", column=column, **place)
    figure(f"{prefix}: algorithm", None, column="its algorithm", text=f"`{ours}`", **place)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="fewer repeats, one shaped network")
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--repeats", type=int, default=9)
    parser.add_argument("--sizes", nargs="*", type=int, default=list(SIZES), help="bytes")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    parser.add_argument("--worker", nargs="+", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        worker(int(options.worker[0]), float(options.worker[1]), [int(size) for size in options.worker[2:]])
        return
    netlab = options.netlab or network.command()
    repeats = 3 if options.quick else options.repeats
    for name in labs.available(["loopback", "100mbit/1ms"] if options.quick else list(labs.NETWORKS), netlab):
        link = labs.NETWORKS[name]
        ahead = 0.05 + 20 * (0.0 if link is None else link.seconds)  # the start has to get round in time
        words = [repeats, ahead, *options.sizes]
        (got,) = labs.run(__file__, words, size=options.workers, link=link, netlab=netlab, lab="qcoll")
        for size in options.sizes:
            report(name, options.workers, size, {way: got[way][str(size)] for way in NAMES})


if __name__ == "__main__":
    run(main)
