"""Measures a process's device, its link, its memory, and the time and traffic of its steps."""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from quorate.cli.machine_check.model import uses_bfloat16
from quorate.core.device_time import finish
from quorate.core.torchrun import count_local_ranks, under_torchrun
from quorate.engines.processes.sockets import connected_sockets, duplicate

_TCP_BYTES = "=144xI52xQQ"  # `tcpi_notsent_bytes`, `tcpi_bytes_sent` and `tcpi_bytes_retrans` of Linux's `tcp_info`
_PRODUCT_SECONDS = 0.05  # of a matrix product, so that its launch hardly counts
_WIDEST = 8192  # rows of that matrix
_FIRST_ENTRIES = 1 << 12
_MOST_ENTRIES = 1 << 24  # 64 MB, more than a bucket of DDP


def find_maximum(number: float) -> float:
    """Return the largest number of all processes, so that they decide alike."""
    numbers = torch.tensor([number], dtype=torch.float64, device="cpu")
    dist.all_reduce(numbers, dist.ReduceOp.MAX)
    return float(numbers)


def _time_call(call: Callable[[], Any], device: torch.device) -> float:
    finish(device)
    began = time.perf_counter()
    call()
    finish(device)
    return time.perf_counter() - began


def measure_flops(device: torch.device) -> float:
    """Return the operations per second of a large matrix product."""
    dtype = torch.bfloat16 if uses_bfloat16(device) else torch.float32
    width = 128
    while True:
        matrix = torch.ones(width, width, dtype=dtype, device=device)
        seconds = min(_time_call(lambda: matrix @ matrix, device) for _ in range(3))  # noqa: B023 - called at once
        if seconds >= _PRODUCT_SECONDS or width >= _WIDEST:
            return 2 * width**3 / seconds
        width *= 2


def count_ring_bytes(payload: float, processes: int) -> float:
    """Return the bytes that each process sends in an all-reduce of `payload` bytes."""
    return 2 * (processes - 1) / processes * payload


def measure_rate(device: torch.device, seconds: float) -> float:
    """Return the bytes per second that each process sends in PyTorch's all-reduce, which is DDP's.

    The all-reduces grow until one takes `seconds`, since a short one would measure TCP's slow start, or a burst.
    """
    entries = _FIRST_ENTRIES
    dist.all_reduce(torch.zeros(entries, device=device))  # NCCL connects at its first call
    while True:
        values = torch.zeros(entries, device=device)
        taken = find_maximum(_time_call(lambda: dist.all_reduce(values), device))  # noqa: B023 - called at once
        if taken >= seconds or entries >= _MOST_ENTRIES:
            return count_ring_bytes(values.nbytes, dist.get_world_size()) / taken
        entries *= 2


def count_sent_bytes() -> int:
    """Return the bytes that this process has written to its open TCP connections with other machines."""
    # The only process of a node has all its peers on other nodes, even if these share its address.
    is_whole_node = under_torchrun() and count_local_ranks(1) == 1
    total = 0
    for descriptor in connected_sockets().values():
        with suppress(OSError, struct.error), duplicate(descriptor) as connection:
            if connection.family not in (socket.AF_INET, socket.AF_INET6):
                continue
            if is_whole_node or connection.getsockname()[0] != connection.getpeername()[0]:
                facts = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
                queued, sent, repeated = struct.unpack_from(_TCP_BYTES, facts)
                total += queued + sent - repeated
    return total


def read_peak_memory(device: torch.device) -> dict[str, int | None]:
    """Return the most bytes that this process has had in host memory, and in tensors on its GPU."""
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    return {
        "peak_host_bytes": 1024 * int(status["VmHWM"].split()[0]) if "VmHWM" in status else None,
        "peak_gpu_bytes": torch.cuda.max_memory_allocated(device) if device.type == "cuda" else None,
    }


def time_passes(
    run_pass: Callable[[int], int], device: torch.device, shortest: int, longest: int, seconds: float
) -> dict[str, float]:
    """Run passes of doubling length while they fit into `seconds`, and return the figures of the last one.

    The earlier passes are the warm-up, of which there is at least one. All processes of a group run the same passes.

    Args:
        run_pass: Does the work of a number of steps, and returns the steps that it has made for that.
    """
    began = time.perf_counter()
    warm_up = run_pass(shortest)
    work = shortest
    length = shortest
    while True:
        length *= 2
        finish(device)
        sent_before = count_sent_bytes()
        pass_began = time.perf_counter()
        made = run_pass(length)
        finish(device)
        ended = time.perf_counter()
        sent = count_sent_bytes() - sent_before
        work += length
        next_end = ended - began + 2 * (ended - pass_began)
        if dist.is_initialized():
            next_end = find_maximum(next_end)
        if next_end > seconds or length >= longest:
            break
        warm_up += made
    figures = {"warm_up_steps": warm_up, "timed_steps": made, "work_steps": work}
    if not made:  # faster processes have done the whole pass
        return dict(figures)
    return figures | {"step_seconds": (ended - pass_began) / made, "sent_bytes_per_step": sent / made}
