"""The emulated devices, and which storages are in their memory."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakSet, WeakValueDictionary

import pytest
import torch
from torch import Tensor, UntypedStorage, nn

CPU = torch.device("cpu")
_PLAIN = (Tensor, nn.Parameter)
GPUS: list[Gpu] = []
"""Empty unless the emulation is installed."""
GENERATORS: WeakValueDictionary[int, torch.Generator] = WeakValueDictionary()
"""The generators of GPUs, by the address of their C++ object."""


class _ThreadState(threading.local):
    index = 0
    """The current device. As in CUDA, it is 0 in a new thread."""
    target: torch.device | None = None
    """The device that the running function was asked to put its result on."""


THREAD = _ThreadState()


class CudaGenerator(torch.Generator):
    """A random generator of a GPU."""

    def __init__(self) -> None:
        GENERATORS[self._cdata] = self


class Gpu:
    """One device: its default generator, and its counts of bytes."""

    def __init__(self, index: int, capacity: int) -> None:
        self.device = torch.device("cuda", index)
        self.generator = CudaGenerator()
        self.capacity = capacity
        self.allocated = 0
        self.peak = 0
        self.default_stream: Any = None
        self.streams: WeakSet[Any] = WeakSet()


class _Allocation:
    """The memory of a storage. It is an attribute of the storage, so that both are freed together."""

    def __init__(self, gpu: Gpu) -> None:
        self.gpu = gpu
        self._size = 0

    def resize(self, size: int) -> None:
        gpu = self.gpu
        if gpu.allocated + size - self._size > gpu.capacity:
            raise torch.OutOfMemoryError(f"CUDA out of memory. Tried to allocate {size} bytes on {gpu.device}")
        gpu.allocated += size - self._size
        gpu.peak = max(gpu.peak, gpu.allocated)
        self._size = size

    def __del__(self) -> None:
        self.gpu.allocated -= self._size


def resolve(device: Any) -> torch.device:
    """Return a device given by name or number; "cuda" and None are the current GPU."""
    if device is None:
        device = THREAD.index
    if isinstance(device, int):
        device = f"cuda:{device}"
    device = torch.device(device)
    if device.type != "cuda":
        return torch.device(device.type)
    if device.index is None:
        return GPUS[THREAD.index].device
    if device.index >= len(GPUS):
        raise RuntimeError("CUDA error: invalid device ordinal")
    return device


def get_gpu(device: Any = None) -> Gpu:
    device = resolve(device)
    if device.type != "cuda":
        raise ValueError(f"Expected a cuda device, but got: {device}")
    return GPUS[device.index]


@contextmanager
def placing_on(device: torch.device | None) -> Iterator[None]:
    """Put the results of operators on a device; with None, on that of their arguments."""
    before = THREAD.target
    THREAD.target = device
    try:
        yield
    finally:
        THREAD.target = before


def find_storage(tensor: Tensor) -> UntypedStorage | None:
    """Return the storage of a tensor's values; None if it has none, as on the device "meta"."""
    with torch._C.DisableTorchFunction():
        is_plain = type(tensor) in _PLAIN and not torch._C._functorch.is_functorch_wrapped_tensor(tensor)
        if is_plain and tensor.layout is torch.strided:
            return None if tensor.is_meta else tensor.untyped_storage()
        while torch._C._functorch.is_functorch_wrapped_tensor(tensor):
            tensor = torch._C._functorch.get_unwrapped(tensor)
        if type(tensor) not in _PLAIN and hasattr(tensor, "__tensor_flatten__"):
            return find_storage(getattr(tensor, tensor.__tensor_flatten__()[0][0]))
        if tensor.is_sparse:
            with torch._C._DisableTorchDispatch():
                tensor = tensor._values()
        if tensor.layout != torch.strided:
            return None
        storage = tensor.untyped_storage()
    return storage if storage.device == CPU else None


def locate(storage: UntypedStorage | None) -> torch.device | None:
    """Return the device of a storage; None if it is undecided.

    torch's C++ code makes tensors "on the device of the input", which it takes for the CPU. Their device is undecided
    until they meet a tensor of a GPU.
    """
    return getattr(storage, "emulated_device", CPU)


def find_gpu(tensor: Tensor) -> torch.device | None:
    """Return the emulated GPU of a tensor; None if it is on none."""
    device = locate(find_storage(tensor))
    return None if device == CPU else device


def place(storage: UntypedStorage, device: torch.device | None) -> None:
    """Mark a storage with its device, and count its present size."""
    storage.emulated_device = device
    if device is None or device == CPU:
        return
    if not hasattr(storage, "allocation"):
        storage.allocation = _Allocation(GPUS[device.index])
    storage.allocation.resize(storage.nbytes())


def install(patch: pytest.MonkeyPatch, gpus: int, capacity: int) -> None:
    resize = UntypedStorage.resize_

    def resize_and_count(storage: UntypedStorage, size: int) -> UntypedStorage:
        resize(storage, size)
        place(storage, locate(storage))
        return storage

    patch.setattr(f"{__name__}.GPUS", [Gpu(index, capacity) for index in range(gpus)])
    patch.setattr(THREAD, "index", 0)
    patch.setattr(UntypedStorage, "resize_", resize_and_count)
