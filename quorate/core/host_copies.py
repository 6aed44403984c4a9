"""Copies between a GPU and pinned host memory, for which the host does not wait.

PyTorch's allocator reuses pinned memory only when the copies that were queued on it have ended.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor


def copy_to_host(tensor: Tensor) -> Tensor:
    """Queue a copy of a GPU's tensor; it may be read after a wait of a later `mark_copies`."""
    copy = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)
    return copy.copy_(tensor, non_blocking=True)


def mark_copies(device: torch.device) -> Callable[[], None]:
    """Return a function that waits, in any thread, for all that has been queued on a GPU so far."""
    event = torch.cuda.Event(blocking=True)  # the waiting thread would otherwise occupy a core
    event.record(torch.cuda.current_stream(device))

    def wait() -> None:
        with torch.cuda.device(device):  # another thread would otherwise open a context on GPU 0
            event.synchronize()

    return wait


def copy_to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a tensor on a device. A copy to a GPU from other than pinned memory would wait for the GPU's queue."""
    if device.type != "cuda" or not tensor.is_cpu:
        return tensor.to(device)
    copy = torch.empty(tensor.shape, dtype=tensor.dtype, device=device)
    return copy.copy_(tensor.pin_memory(), non_blocking=True)
