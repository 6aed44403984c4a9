"""GPUs made of CPU tensors, for tests where there are none.

A tensor of an emulated GPU is a plain tensor whose storage is marked with a device (`memory`). A dispatch mode passes
the mark on, also in backward passes, and refuses what CUDA refuses (`operators`). `tensors`, `runtime` and `nccl` stand
in for the functions that name a device, for `torch.cuda`, and for NCCL.

Work is queued on `streams`, where it takes the time of its `costs`; a read or `synchronize` waits for the queue, and a
copy to pinned memory holds NaN until the host has waited for it. `use_triton` adds Triton's kernels.

`torch.cuda.memory_allocated` and `max_memory_allocated` count bytes, `record_host_reads` the reads of a GPU, and
`record_work` all that the host asks of it.

It knows nothing of CUDA's kernels and their rounding and workspaces, of `torch.compile`, of races between streams, or
of NCCL's buffers and watchdog. Its autocast is that of the CPU.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pytest
import torch

from quorate.exchange.encoding import kernels
from quorate.runs.engines import processes
from tests.copies import copying
from tests.emulated_gpu import memory, nccl, operators, runtime, tensors
from tests.emulated_gpu.host_reads import record_host_reads
from tests.emulated_gpu.runtime import CALLS
from tests.emulated_gpu.streams import SPEEDS, compute, record_work
from tests.emulated_gpu.tensors import BACKWARD_PASSES
from tests.emulated_gpu.triton_launches import install as use_triton

__all__ = [
    "BACKWARD_PASSES",
    "CALLS",
    "DEVICE",
    "SPEEDS",
    "compute",
    "install",
    "record_host_reads",
    "record_work",
    "use_triton",
    "workers_on_gpus",
]

DEVICE = torch.device("cuda", 0)


def install(patch: pytest.MonkeyPatch, gpus: int = 1, capacity: int = 1 << 34) -> None:
    """Give this process GPUs until the patch is undone.

    Args:
        gpus: The number of GPUs. A single one belongs to this process alone; several are those of the machine.
        capacity: The memory of each, in bytes.
    """
    is_installed = bool(memory.GPUS)
    BACKWARD_PASSES.clear()
    memory.install(patch, gpus, capacity)
    runtime.install(patch)
    if is_installed:
        return
    patch.setattr(kernels, "usable", lambda *_, **__: False)
    tensors.install(patch)
    nccl.install(patch)
    operators.install(patch)


@contextmanager
def workers_on_gpus(patch: pytest.MonkeyPatch) -> Iterator[None]:
    """Start the processes of runs with a GPU each."""
    start = processes.launch

    def launch(commands: Sequence[Sequence[str]], *settings: Any) -> None:
        start([[sys.executable, "-m", "tests.emulated_gpu", *words[3:]] for words in commands], *settings)

    with patch.context() as changed, copying("all"):
        changed.setattr(processes, "launch", launch)
        yield
