"""GPU support for real workers: a GPU for each rank, and NCCL collectives that don't hang when a rank is lost.

NCCL's calls return before the GPU has done them, and a rank that is lost never ends them. So this process waits for
each result itself, and checks meanwhile that all ranks are alive. By default, torch would kill the process when the
timeout is over (`TORCH_NCCL_ASYNC_ERROR_HANDLING` in torch's documentation).

Messages of two ranks don't use NCCL, which runs them one after the other: two ranks that send first, or receive first,
would wait for each other. They travel through the machine's memory, as those of gloo.

Source: NVIDIA, "NCCL user guide", sections "Point-to-point communication" and "CUDA stream semantics".
"""

from __future__ import annotations

import math
import os
import select
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import Store

from quorate.core.devices import count_gpus
from quorate.core.errors import RunError
from quorate.core.messages import Message
from quorate.core.torch_internals import abort_process_groups
from quorate.core.torchrun import find_local_rank
from quorate.engines.processes import one_machine

BACKENDS = "cpu:gloo,cuda:nccl"
_WATCHDOG = "TORCH_NCCL_ASYNC_ERROR_HANDLING"  # which a backend reads when it is created
_CHECK_INTERVAL = 1.0  # seconds of waiting after which a rank checks whether the others are alive
_PAUSE = 1e-3  # seconds between two polls of a collective that has taken longer than that


def choose_gpu(rank: int) -> torch.device:
    """Select and return the CUDA device `LOCAL_RANK` modulo the number of GPUs.

    Raises:
        RunError: if torch finds no GPU.
    """
    if not torch.cuda.is_available():
        raise RunError(
            "GPUs are requested, but torch finds none on this machine", '--device cpu, or device = "cpu" in [processes]'
        )
    device = torch.device("cuda", find_local_rank(rank) % torch.cuda.device_count())
    torch.cuda.set_device(device)
    return device


def own_device(asked: str, rank: int) -> torch.device:
    """Return the device on which this process computes, and make it the current CUDA device if it is a GPU.

    Args:
        asked: "cpu", "cuda", or "auto": a GPU if the machine has one for this process.

    Raises:
        RunError: if there is no GPU, but one was asked for.
    """
    if asked == "cpu" or (asked == "auto" and find_local_rank(rank) >= count_gpus()):
        return torch.device("cpu")
    return choose_gpu(rank)


def claim_gpu(device: torch.device, rank: int, store: Store) -> None:
    """Register this rank's GPU in the store, and raise if another rank uses it too, which NCCL does not support.

    Raises:
        RunError: naming both ranks.
    """
    key = f"gpu/{torch.cuda.get_device_properties(device).uuid}"
    first = store.compare_set(key, "", str(rank)).decode()
    if first != str(rank):
        raise RunError(
            f"ranks {first} and {rank} would share a GPU, but NCCL needs one for each worker",
            f'run at most {torch.cuda.device_count()} workers on this machine, or set device = "cpu" in [processes]',
        )


def use_own_timeouts() -> None:
    """Make NCCL errors raise where this process waits, instead of killing it; call this before NCCL starts."""
    is_default_of_torchrun = "TORCHELASTIC_RUN_ID" in os.environ and os.environ.get(_WATCHDOG) == "1"
    if _WATCHDOG not in os.environ or is_default_of_torchrun:
        os.environ[_WATCHDOG] = "0"


@contextmanager
def _turn_off_watchdog() -> Iterator[None]:
    """Apply `use_own_timeouts` only to the backends that are created within this context.

    A script's groups keep the watchdog, since nothing else would end the script's collectives with a lost peer.
    """
    before = os.environ.get(_WATCHDOG)
    use_own_timeouts()
    try:
        yield
    finally:
        if before is None:
            del os.environ[_WATCHDOG]
        else:
            os.environ[_WATCHDOG] = before


class GpuCollective:
    """A running NCCL collective whose `wait` also checks that the other ranks are alive.

    Args:
        work: torch's work handle.
        check: raises an error if a participating rank has failed.
        timeout: seconds after which `wait` fails; NCCL's `is_completed` checks no time.
    """

    def __init__(self, work: Any, check: Callable[[], None], timeout: float = math.inf) -> None:
        self._work = work
        self._check = check
        self._timeout = timeout

    def wait(self) -> None:
        """Block until the collective is complete. It spins during the first second, as CUDA's synchronisation does.

        Raises:
            RuntimeError: if `check` raises, NCCL has failed, or the timeout is over.
        """
        began = time.monotonic()
        next_check = _CHECK_INTERVAL
        while not self._work.is_completed():
            waited = time.monotonic() - began
            if waited > self._timeout:
                raise RuntimeError(f"NCCL timed out after {self._timeout:g} s")
            if waited > next_check:
                self._check()
                next_check = waited + _CHECK_INTERVAL
            if waited > _CHECK_INTERVAL:
                time.sleep(_PAUSE)
            else:
                select.select([], [], [], 0)  # lets other threads run; `sleep(0)` would wait for a timer
        self._work.wait()


def all_on_gpus(device: torch.device, rank: int, size: int, store: Store) -> bool:
    """Return whether all ranks compute on GPUs; every rank must call this."""
    store.set(f"device/{rank}", device.type)
    return all(store.get(f"device/{each}") == b"cuda" for each in range(size))


def to_cpu(message: Message) -> Message:
    """Return the message with its tensors in host memory, from which gloo sends them."""
    return type(message)(each.cpu() for each in message)


def to_meta(message: Message) -> Message:
    """Return the message as meta tensors, which keep only shapes and dtypes."""
    return type(message)(each.to("meta") for each in message)


def to_expected_devices(message: Message, like: Message) -> Message:
    """Move each tensor of a received message to the GPU of its counterpart in `like`, if that is on one."""
    return type(message)(
        each.to(expected.device) if expected.is_cuda else each for each, expected in zip(message, like, strict=True)
    )


def destroy_process_group(*, failed: bool = False) -> None:
    """Destroy the default process group, if there is one.

    Args:
        failed: whether an error has occurred; NCCL then aborts instead of waiting for calls that others may never join.
    """
    one_machine.end()
    if not dist.is_initialized():
        return
    if failed and "nccl" in dist.get_backend_config():
        abort_process_groups()
    else:
        dist.destroy_process_group()
