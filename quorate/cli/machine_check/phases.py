"""The phases of the check. Each runs in new processes, so that it has its own peak memory, and can be killed."""

from __future__ import annotations

import faulthandler
import json
import math
import os
import platform
import shutil
import signal
import socket
import sys
import time
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.distributed import FileStore, TCPStore  # type: ignore[attr-defined]
from torch.distributed.distributed_c10d import PrefixStore, Store
from torch.nn.parallel import DistributedDataParallel

import quorate
from quorate.cli.gpu_check.check import find_versions
from quorate.cli.machine_check import meters, script
from quorate.cli.machine_check.model import SIZES, Training, compute_rate, uses_bfloat16
from quorate.cli.machine_check.report import describe_error
from quorate.core.devices import count_gpus
from quorate.core.errors import QuorateWarning, RunError
from quorate.core.files import write_json
from quorate.core.free_memory import free_memory
from quorate.core.parent_process import end_with_parent
from quorate.core.torchrun import under_torchrun
from quorate.engines.processes.gpus import choose_gpu, destroy_process_group
from quorate.engines.processes.json_gathering import gather_json
from quorate.engines.processes.link_rates import _round_trips
from quorate.engines.processes.machine_node import describe_machine
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import join
from quorate.network.serialization import load_tree, save_tree
from quorate.training.own_state import pack_state, unpack_state

STACK_SIGNAL = signal.SIGUSR1
"""Makes a process write its traceback beside its result."""
_SHORTEST_PASS = 8  # steps with Quorate, which chooses its strategy after the first few
_LONGEST_PASS = 4096  # which has several exchanges, even if a step is far quicker than one of these
_LONGEST_PLAIN_PASS = 64  # steps alone and with DDP, which all take about the same time
_CHECKPOINT = "checkpoint.safetensors"


class Job(NamedTuple):
    """What one process is to do.

    Attributes:
        prefix: The part of the store in which the processes of this phase meet.
        folder: A private folder, which the processes of a machine share.
        saves: Whether this process writes the checkpoint into that folder.
        limit: The seconds after which the process is killed.
        seconds: The time for the phase's measurement.
        size: The name of the model's size.
        saved_steps: The clock at which the checkpoint was saved.
    """

    phase: str
    rank: int
    processes: int
    prefix: str
    folder: str
    saves: bool
    limit: float
    seconds: float = 0.0
    size: str = "tiny"
    uses_nccl: bool = False
    saved_steps: int = 0


class WrongResult(Exception):
    """A training has ended, but not as it would in plain PyTorch."""


@contextmanager
def _connect(job: Job, device: torch.device) -> Iterator[Store]:
    """Create the default process group, as `quorate.distributed` does for a script without one."""
    store: Store
    if under_torchrun():
        address = os.environ["MASTER_ADDR"]
        store = TCPStore(address, int(os.environ["MASTER_PORT"]), timeout=timedelta(seconds=job.limit))
    else:
        address = "127.0.0.1"
        store = FileStore(str(Path(job.folder) / f"{job.phase}.store"), -1)
    backend = "cuda" if job.uses_nccl else "cpu"
    gpu = device if device.type == "cuda" else None
    yield join(job.rank, job.processes, PrefixStore(job.prefix, store), address, backend, job.limit, gpu)
    meters.find_maximum(0)  # nobody closes a connection from which another process still reads
    destroy_process_group()


def describe_device(job: Job, device: torch.device) -> dict[str, Any]:
    """Return the versions, and the device's speed and free memory."""
    found = {
        "versions": find_versions() | {"Linux": platform.release()},
        "architecture": platform.machine(),
        "threads": torch.get_num_threads(),
        "uses_bfloat16": uses_bfloat16(device),
        "free_host_bytes": free_memory(torch.device("cpu")),
        "free_disk_bytes": shutil.disk_usage(job.folder).free,
        "host": socket.gethostname(),
    }
    if device.type == "cuda":
        gpu = torch.cuda.get_device_properties(device)
        found |= {"gpu": gpu.name, "capability": gpu.major + gpu.minor / 10, "gpu_bytes": gpu.total_memory}
        found |= {"free_gpu_bytes": free_memory(device), "gpu_id": str(gpu.uuid)}
    return found | {"flops": meters.measure_flops(device)}


def measure_link(job: Job, device: torch.device) -> dict[str, Any]:
    """Return the node to which Quorate assigns this process, the link's rate, and the longest round trip."""
    with _connect(job, device) as store:
        node = ProcessNode(store=store, device=device, timeout=job.limit, survives_pauses=True)
        machines = gather_json(describe_machine(node), "the machine")
        found: dict[str, Any] = {"node": list(dict.fromkeys(machines)).index(machines[job.rank])}
        with suppress(RunError):  # the kernels of some sandboxes measure none, which the report then says
            trips = _round_trips(node)
            found["round_trip_seconds"] = float(trips[trips.isfinite()].max())
        node.close()
        found["bytes_per_second"] = meters.measure_rate(device, job.seconds)
    return found


def _time_plain_steps(training: Training, seconds: float) -> dict[str, Any]:
    def run_pass(length: int) -> int:
        for _ in range(length):
            training.step()
        return length

    # The first pass has two steps, since DDP orders its buckets in the second.
    figures = meters.time_passes(run_pass, training.device, 2, _LONGEST_PLAIN_PASS, seconds)
    return figures | meters.read_peak_memory(training.device)


def train_alone(job: Job, device: torch.device) -> dict[str, Any]:
    """Time steps without any communication."""
    return _time_plain_steps(Training(SIZES[job.size], device, job.rank), job.seconds)


def train_with_ddp(job: Job, device: torch.device) -> dict[str, Any]:
    """Time steps with PyTorch's DDP."""
    training = Training(SIZES[job.size], device, job.rank)
    with _connect(job, device):
        training.model = DistributedDataParallel(training.model, init_sync=False)  # the models are equal already
        found = _time_plain_steps(training, job.seconds)
        # If DDP outlived the group, it would join gloo's threads while it holds the GIL, which these may need.
        del training
    return found


def _load_loop(job: Job, training: Training) -> Callable[[int], int]:
    """Return `script.run_pass` for a training. `split_work` takes only code outside the package for a user's loop."""
    copy = shutil.copyfile(script.__file__, Path(job.folder) / f"script_{job.rank}.py")
    spec = spec_from_file_location(copy.stem, copy)
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return partial(module.run_pass, training.step)


def _require_clock(loop: Any, training: Training, expected: int, moment: str) -> None:
    """Raise unless the clock and the learning rate are those of one machine after `expected` steps."""
    if loop.steps != expected:
        raise WrongResult(f"{moment}, `loop.steps` is {loop.steps} instead of {expected}")
    rate = training.optimizer.param_groups[0]["lr"]
    if not math.isclose(rate, compute_rate(expected)):
        raise WrongResult(f"{moment}, the learning rate is {rate} instead of {compute_rate(expected)}")


def _require_one_model(training: Training) -> None:
    """Raise unless all processes have the same finite weights, judged by the sum of each parameter."""
    sums = [float(each.detach().cpu().numpy().sum(dtype="float64")) for each in training.model.parameters()]
    everyone = gather_json(sums, "the sums of the weights")
    if not all(map(math.isfinite, sums)):
        raise WrongResult("the weights are not finite")
    if any(each != sums for each in everyone):
        raise WrongResult("the processes have ended with different weights")


def train_with_quorate(job: Job, device: torch.device) -> dict[str, Any]:
    """Time steps in the loop that the README shows, and save a checkpoint between two passes."""
    training = Training(SIZES[job.size], device, job.rank)
    run_pass = _load_loop(job, training)
    with _connect(job, device):
        began = time.perf_counter()
        with quorate.distributed(training.model, training.optimizer, "auto") as loop:
            found: dict[str, Any] = {"start_seconds": time.perf_counter() - began}
            found |= meters.time_passes(run_pass, device, _SHORTEST_PASS, _LONGEST_PASS, job.seconds)
            found |= meters.read_peak_memory(device)
            _require_clock(loop, training, found["work_steps"], "before the save")
            if job.saves:
                path = Path(job.folder) / _CHECKPOINT
                began = time.perf_counter()
                save_tree(path, pack_state(training.state_dict()), durable=False)  # like `torch.save`
                found |= {"save_seconds": time.perf_counter() - began, "checkpoint_bytes": path.stat().st_size}
            run_pass(_SHORTEST_PASS)
            _require_clock(loop, training, found["work_steps"] + _SHORTEST_PASS, "one pass after the save")
            meters.find_maximum(0)  # so that the wait for the save does not count for the end
            began = time.perf_counter()
        found["end_seconds"] = time.perf_counter() - began
        _require_one_model(training)
    return found


def resume(job: Job, device: torch.device) -> dict[str, Any]:
    """Load the checkpoint into a new model and optimizer, and train for another pass."""
    training = Training(SIZES[job.size], device, job.processes + job.rank)
    began = time.perf_counter()
    training.load_state_dict(unpack_state(load_tree(Path(job.folder) / _CHECKPOINT)))
    load_seconds = time.perf_counter() - began
    run_pass = _load_loop(job, training)
    with _connect(job, device):
        with quorate.distributed(training.model, training.optimizer, "auto") as loop:
            _require_clock(loop, training, job.saved_steps, "after the load")
            run_pass(_SHORTEST_PASS)
            _require_clock(loop, training, job.saved_steps + _SHORTEST_PASS, "after the resumed pass")
        _require_one_model(training)
    return {"load_seconds": load_seconds, "work_steps": job.saved_steps + _SHORTEST_PASS}


PHASES: dict[str, Callable[[Job, torch.device], dict[str, Any]]] = {
    "devices": describe_device,
    "link": measure_link,
    "alone": train_alone,
    "ddp": train_with_ddp,
    "quorate": train_with_quorate,
    "resume": resume,
}


def main() -> None:
    """Run the job that the first argument describes, and write its result to the file that the second names."""
    end_with_parent()
    job = Job(**json.loads(sys.argv[1]))
    result = Path(sys.argv[2])
    # Unlike a handler in Python, this also runs while the process hangs in compiled code.
    faulthandler.register(STACK_SIGNAL, os.open(result.with_suffix(".stack"), os.O_WRONLY | os.O_CREAT), False)
    try:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", QuorateWarning)
            device = choose_gpu(job.rank) if count_gpus() else torch.device("cpu")
            found = PHASES[job.phase](job, device)
    except Exception as error:
        write_json(result, {"state": "failed", **describe_error(error)})
        traceback.print_exc()
        sys.stderr.flush()
        os._exit(1)  # a normal exit would wait for unfinished collectives
    texts = [str(each.message) for each in caught if issubclass(each.category, QuorateWarning)]
    write_json(result, {"state": "ok", "warning_texts": texts, "warnings": len(texts), **found})
