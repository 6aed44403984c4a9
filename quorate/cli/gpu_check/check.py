"""Starts a process for each GPU, which runs all checks, and reports what they have found."""

from __future__ import annotations

import platform
import sys
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch.distributed import FileStore  # type: ignore[attr-defined]

from quorate.cli.gpu_check import codecs, trainings
from quorate.cli.gpu_check.findings import Finding, read_findings, run_check
from quorate.core.errors import QuorateError, RunError
from quorate.core.version import VERSION
from quorate.engines.processes.gpus import choose_gpu
from quorate.engines.processes.launcher import launch

_MOST_RANKS = 4  # from which on all routes are in use, and two nodes can shard a model
_SECONDS = 300.0  # after which the checks hang; compiling the kernels takes most of the usual time
_INVITATION = "worker.json"


class Report(NamedTuple):
    """What a bug report needs: versions and devices by name, and the findings."""

    machine: dict[str, str]
    findings: list[Finding]

    @property
    def has_passed(self) -> bool:
        """Whether no check has failed."""
        return all(each.state != "FAILED" for each in self.findings)

    def format(self) -> str:
        """Return the report as plain text."""
        lines = [f"{name}: {text}" for name, text in self.machine.items()]
        lines += [f"{each.state:7} {each.name}: {each.text} ({each.seconds:g} s)" for each in self.findings]
        return "\n".join(lines)


def check_gpus() -> Report:
    """Run the checks on this machine's GPUs, or raise a `RunError` if it has none."""
    gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if not gpus:
        raise RunError(
            f"torch {torch.__version__} finds no GPU on this machine",
            "check `nvidia-smi` and CUDA_VISIBLE_DEVICES, and install a build of torch for CUDA",
        )
    size = max(2, min(gpus, _MOST_RANKS))
    deadline = time.monotonic() + _SECONDS

    def end_if_late() -> None:
        if time.monotonic() > deadline:
            raise RunError(f"the checks have not ended within {_SECONDS:g} seconds")

    others = []
    if gpus == 1:
        others.append(Finding("NCCL", "skipped", "it needs two GPUs, so two processes have shared one over gloo"))
    with tempfile.TemporaryDirectory(prefix="quorate-") as name:
        folder = Path(name)
        commands = [
            [sys.executable, "-m", "quorate", "gpu-checker", str(rank), str(size), name] for rank in range(size)
        ]
        try:
            with trainings.serve_federation(folder, folder / _INVITATION):
                launch(commands, folder, poll=end_if_late)
        except QuorateError as error:
            others.append(Finding("the processes have ended early", "FAILED", error.problem))
        return Report(_describe_machine(gpus), read_findings(folder) + others)


def run_rank(rank: int, size: int, folder: Path) -> None:
    """Run all checks as one of the processes."""
    run_check(folder, rank, "start", partial(_join, rank, size, folder))
    device = torch.device("cuda", torch.cuda.current_device())
    stream = partial(trainings.check_program, program="streaming_sgd", fragments=2, codec="int2")
    checks: dict[str, Callable[[torch.device], str]] = {
        "kernels of gradients": codecs.check_gradient_codecs,
        "kernels of streams": codecs.check_streamed_codecs,
        "all-reduce": trainings.check_all_reduce,
        "synchronous_sgd": trainings.check_gradients,
        "diloco, int8": partial(trainings.check_program, program="diloco", period=4, codec="int8"),
        "streaming_sgd, int2": stream,
        "streaming_sgd, int2, scatter, offload": partial(stream, scatter=True, offload=True),
        "streaming_sgd, FSDP2": trainings.check_shards,
        "federation, int2": partial(trainings.check_federation, invitation=folder / _INVITATION),
    }
    for name, check in checks.items():
        run_check(folder, rank, name, partial(check, device))
    dist.destroy_process_group()


def _join(rank: int, size: int, folder: Path) -> str:
    """Select a GPU, and create the process group."""
    choose_gpu(rank)
    backend = "nccl" if torch.cuda.device_count() >= size else "gloo"
    store = FileStore(str(folder / "store"), size)
    dist.init_process_group(backend, store=store, rank=rank, world_size=size, timeout=timedelta(seconds=_SECONDS))
    return f"{size} processes over {backend}"


def find_versions() -> dict[str, str]:
    """Return the versions of Quorate, and of what it runs on."""
    packages = {"quorate": VERSION, "Python": platform.python_version(), "torch": torch.__version__}
    packages |= {name: _find_version(name) for name in ("triton", "numba", "grpcio")}
    packages["CUDA"] = torch.version.cuda or "none"
    if dist.is_nccl_available():
        packages["NCCL"] = ".".join(map(str, torch.cuda.nccl.version()))
    return packages


def _describe_machine(gpus: int) -> dict[str, str]:
    """Return versions and devices, without anything that names the machine or its user."""
    machine = {"versions": ", ".join(f"{name} {each}" for name, each in find_versions().items())}
    machine["system"] = f"{platform.system()} {platform.release()}, {platform.machine()}"
    for index in range(gpus):
        gpu = torch.cuda.get_device_properties(index)
        machine[f"GPU {index}"] = f"{gpu.name}, {gpu.total_memory / 1e9:.0f} GB, capability {gpu.major}.{gpu.minor}"
    return machine


def _find_version(package: str) -> str:
    try:
        return version(package)
    except PackageNotFoundError:
        return "missing"
