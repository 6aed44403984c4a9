"""What runs on GPUs need besides those on the CPU: a GPU for each rank, and NCCL's collectives without its hangs.

NCCL's calls return before the GPU has done them, and a rank that is lost never ends them. So this process waits for
each result itself, and looks meanwhile whether all ranks are there. By default, torch would kill the process when the
timeout is over (`TORCH_NCCL_ASYNC_ERROR_HANDLING` in torch's documentation).

Messages of two ranks don't use NCCL, which runs them one after the other: two ranks that send first, or receive first,
would wait for each other. They travel through the machine's memory, as those of gloo.

Source: NVIDIA, "NCCL user guide", sections "Point-to-point communication" and "CUDA stream semantics".
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import Store, _abort_process_group

from quorate.core.devices import count_gpus
from quorate.core.errors import RunError
from quorate.core.messages import Message
from quorate.core.torchrun import find_local_rank
from quorate.engines.processes import one_machine

BACKENDS = "cpu:gloo,cuda:nccl"
_CHECK_INTERVAL = 1.0  # seconds of waiting after which a rank checks whether the others are alive
_LONGEST_PAUSE = 1e-3  # seconds between two looks at a collective


def choose_gpu(rank: int) -> torch.device:
    """Make one of the GPUs that this process sees the current one: its own, if there is one for each of the machine.

    Raises:
        RunError: if there is none.
    """
    if not torch.cuda.is_available():
        raise RunError(
            "GPUs are requested, but torch finds none on this machine", '--device cpu, or device = "cpu" in [processes]'
        )
    device = torch.device("cuda", find_local_rank(rank) % torch.cuda.device_count())
    torch.cuda.set_device(device)
    return device


def own_device(asked: str, rank: int) -> torch.device:
    """Return where this process computes, and make its GPU the current one if it has one.

    Args:
        asked: "cpu", "cuda", or "auto": a GPU if the machine has one for this process.

    Raises:
        RunError: if there is no GPU, but one was asked for.
    """
    if asked == "cpu" or (asked == "auto" and find_local_rank(rank) >= count_gpus()):
        return torch.device("cpu")
    return choose_gpu(rank)


def claim_gpu(device: torch.device, rank: int, store: Store) -> None:
    """Refuse a GPU that another rank uses, too, which NCCL can't.

    Raises:
        RunError: naming both ranks.
    """
    key = f"gpu/{torch.cuda.get_device_properties(device).uuid}"
    first = store.compare_set(key, "", str(rank)).decode()
    if first != str(rank):
        raise RunError(
            f"ranks {first} and {rank} would share a GPU, but NCCL needs one for each worker",
            f'{torch.cuda.device_count()} workers on this machine, or device = "cpu" in [processes]',
        )


def use_own_timeouts() -> None:
    """Have errors of NCCL raised where this process waits, instead of killing it; to be called before it is started."""
    os.environ.setdefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "0")


class GpuCollective:
    """A collective that GPUs carry out.

    Args:
        work: torch's.
        check: raises an error if a rank has failed that takes part.
    """

    def __init__(self, work: Any, check: Callable[[], None]) -> None:
        self._work, self._check = work, check

    def wait(self) -> None:
        """Block until the result is there.

        Raises:
            RuntimeError: of `check`, or if NCCL has failed or timed out.
        """
        began = checked = time.monotonic()
        while not self._work.is_completed():
            now = time.monotonic()
            if now - checked > _CHECK_INTERVAL:
                self._check()
                checked = now
            time.sleep(min((now - began) / 10, _LONGEST_PAUSE))
        self._work.wait()


def all_on_gpus(device: torch.device, rank: int, size: int, store: Store) -> bool:
    """Return whether all ranks compute on GPUs; each calls this."""
    store.set(f"device/{rank}", device.type)
    return all(store.get(f"device/{each}") == b"cuda" for each in range(size))


def in_memory(message: Message) -> Message:
    """Return a message whose tensors are in the machine's memory, from where gloo sends them."""
    return type(message)(each.cpu() for each in message)


def to_device(message: Message, device: torch.device) -> Message:
    """Return a message whose tensors are on a device."""
    return type(message)(each.to(device) for each in message)


def without_memory(message: Message) -> Message:
    """Return tensors without memory, which describe a message."""
    return type(message)(each.to("meta") for each in message)


def where_expected(message: Message, like: Message) -> Message:
    """Return a received message with each tensor on the device where it is expected."""
    return type(message)(
        each.to(expected.device) if expected.is_cuda else each for each, expected in zip(message, like, strict=True)
    )


def destroy_process_group(*, failed: bool = False) -> None:
    """Destroy the default process group, if there is one.

    Args:
        failed: after an error, NCCL does not wait for calls that other ranks may never join.
    """
    one_machine.end()
    if not dist.is_initialized():
        return
    if failed and "nccl" in dist.get_backend_config():
        _abort_process_group()
    else:
        dist.destroy_process_group()
