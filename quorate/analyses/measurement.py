"""Benchmarks each rank's machine: its speed on a recipe's task, its network links, free memory and power."""

from __future__ import annotations

import datetime
import json
import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from math import isnan, nan
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import FileStore  # type: ignore[attr-defined]

from quorate.core.errors import RecipeError, RunError
from quorate.core.files import write_atomically, write_json
from quorate.core.free_memory import free_memory
from quorate.engines.processes.gpus import destroy_process_group, own_device
from quorate.engines.processes.launcher import launch
from quorate.engines.processes.link_benchmark import gather_numbers, message_overhead
from quorate.engines.processes.link_rates import Link, gather, measure_links
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import join
from quorate.runs.machine_speed import PowerMeter, encoding_factor, make_gradient_step, power, seconds_per_sample
from quorate.runs.recipe.cluster_text import Machine, cluster_text
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training

_BATCH = 32  # samples, of programs that have no such setting
_MEASURED = "machines.json"
_FAILED = "see its own error message"  # the reason itself may hold data


def measure(recipe: Recipe, node: ProcessNode, data: Path | None) -> list[Machine]:
    """Benchmark the machines of all ranks. This is a collective call, and every rank gets the same result.

    Raises:
        QuorateError: if the task can't be loaded or computed on this rank; PeerError if that happens on another rank.
    """
    settings, size = recipe.processes, node.size
    torch.set_num_threads(settings.threads)
    if recipe.plan(size).by_columns:
        raise RecipeError(
            f"`{recipe.tables['program']['name']}` splits each sample across machines, so no machine can be timed"
            " alone",
            "measure with the recipe of another program",
        )
    device = own_device(settings.device, node.rank)
    training = recipe.training(size, data, str(device))
    gradient = make_gradient_step(training, node.rank, recipe.tables["program"].get("batch", _BATCH))
    gradient(0)
    gather_numbers(node, torch.zeros(1))  # fails at once if some rank has failed
    links = measure_links(node)
    ranks_here = sum(link.host == links[node.rank].host for link in links)
    meter, memory = PowerMeter(device, ranks_here), free_memory(device)
    idle = None
    if bool(gather(node, torch.tensor([meter.joules() is not None])).any()):
        idle = meter.idle()
        gather(node, torch.zeros(1))
    speeds = list[float]()
    busy = meter.watts(lambda: speeds.append(seconds_per_sample(gradient)))
    encoding = None
    if isinstance(training, Training):
        encoding = encoding_factor(training.layout.numel, device, lambda: gradient(0))
    overhead = message_overhead(node, 2 * max(link.latency for link in links))
    if memory is not None and device.type == "cpu":
        memory /= ranks_here
    own = [speeds[0], encoding, overhead, memory or None, idle, busy]
    rows = gather(node, torch.tensor([nan if each is None else each for each in own], dtype=torch.float64))
    found = zip(links, rows.tolist(), strict=True)
    return [_build_machine(link, speed, *map(_nan_to_none, further)) for link, (speed, *further) in found]


def _build_machine(
    link: Link,
    speed: float,
    encoding: float | None,
    overhead: float | None,
    memory: float | None,
    idle: float | None,
    busy: float | None,
) -> Machine:
    """Build a `Machine` from its measured link, seconds per sample, memory, and idle and busy power."""
    return Machine(
        seconds_per_sample=speed,
        encoding=encoding,
        overhead=overhead,
        memory=memory,
        watts=power(idle, busy),
        **link._asdict(),
    )


def _nan_to_none(value: float) -> float | None:
    return None if isnan(value) else value


@contextmanager
def announce_failure(node: ProcessNode) -> Iterator[None]:
    """If the block raises, report the failure in this rank's heartbeat.

    This lets the other ranks name the failed rank.
    """
    try:
        yield
    except BaseException:
        if node.heartbeats is not None:
            with suppress(RuntimeError, dist.DistError):  # the store may be gone, too
                node.heartbeats.post(failed=_FAILED)
        raise


def require_writable(out: Path | None) -> None:
    """Check that the output file can be written, before anything is measured.

    Raises:
        RunError: if the file can't be written.
    """
    if out is None:
        return
    reason = None
    if out.is_dir():
        reason = "it is a folder"
    elif not out.parent.is_dir():
        reason = f"there is no folder `{out.parent}`"
    elif not os.access(out.parent, os.W_OK) or (out.exists() and not os.access(out, os.W_OK)):
        reason = "permission denied"
    if reason is not None:
        raise RunError(f"can't write to `{out}`: {reason}", "name another file with --out")


def write(out: Path, recipe: Recipe, machines: Sequence[Machine]) -> Path | None:
    """Write the cluster file, backing up an existing one as `*.old`; return the backup's path, or None."""
    before = out.with_name(f"{out.name}.old") if out.is_file() else None
    if before is not None:
        write_atomically(before, out.read_bytes())
    write_atomically(out, format_cluster_file(recipe, machines).encode())
    return before


def format_cluster_file(recipe: Recipe, machines: Sequence[Machine]) -> str:
    """Return the contents of a cluster file that describes the measured machines."""
    now, batch = datetime.datetime.now(datetime.UTC), recipe.tables["program"].get("batch", _BATCH)
    hosts = list(dict.fromkeys(machine.host for machine in machines))
    where = f"{len(machines)} processes of {hosts[0]}" if len(hosts) == 1 else f"{len(machines)} ranks"
    threads, task = recipe.processes.threads, recipe.tables["task"]["name"]
    comment = [
        f"Measured on {now:%Y-%m-%d at %H:%M} UTC by `quorate measure {recipe.name}`, on {where}:",
        f"task `{task}`, batches of {batch}, {threads} thread{'s' * (threads > 1)}.",
    ]
    if len(hosts) > 1:
        comment.append(f"By rank: {', '.join(machine.host for machine in machines)}")
    printed = ["".join(each if each.isprintable() else "?" for each in line) for line in comment]
    return cluster_text(machines, "\n".join(printed), "ideal" if recipe.processes.device == "cuda" else "gloo")


def machines_to_json(machines: Sequence[Machine]) -> list[dict[str, Any]]:
    """Return each rank's machine as a JSON-serializable dict, in seconds, bytes and watts."""
    return [{"rank": rank, **machine.model_dump()} for rank, machine in enumerate(machines)]


def measure_locally(path: Path, size: int, data: Path | None) -> list[Machine]:
    """Benchmark this machine by launching `size` local processes, and return a `Machine` for each rank."""

    with tempfile.TemporaryDirectory(prefix="quorate-") as folder:
        private = Path(folder)
        command = [sys.executable, "-m", "quorate", "measurer", str(path)]
        further = [] if data is None else ["--data", str(data)]
        launch([[*command, str(rank), str(size), folder, *further] for rank in range(size)], private)
        return [Machine(**each) for each in json.loads((private / _MEASURED).read_text())]


def run_measuring_rank(recipe: Recipe, rank: int, size: int, private: Path, data: Path | None) -> None:
    """Run one rank of `measure_locally`; the ranks meet through a file store in the folder `private`."""
    timeout = recipe.processes.timeout
    store = join(rank, size, FileStore(str(private / "store"), size), "127.0.0.1", "cpu", timeout)
    try:
        node = ProcessNode(store=store, timeout=timeout)
        with announce_failure(node):
            machines = measure(recipe, node, data)
        if rank == 0:
            write_json(private / _MEASURED, [machine.model_dump() for machine in machines])
        node.close()
    finally:
        destroy_process_group()
