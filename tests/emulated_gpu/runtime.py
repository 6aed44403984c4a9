"""Stand-ins for `torch.cuda` and for CUDA's autocast."""

from __future__ import annotations

import os
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from quorate.core.prng import Rand
from tests.emulated_gpu import memory, nccl, streams
from tests.emulated_gpu.memory import THREAD, CudaGenerator, get_gpu
from tests.emulated_gpu.streams import Event as _Event
from tests.emulated_gpu.streams import Stream as _Stream

CALLS: list[str] = []
"""The functions of `torch.cuda` that were called: a run on the CPU calls none."""

_make_cpu_generator = Rand.generator
_init_autocast = torch.autocast.__init__


def _do_nothing(*_: Any, **__: Any) -> None:
    pass


def _set_device(device: Any) -> None:
    if isinstance(device, str | torch.device) and torch.device(device).index is None:
        raise ValueError(f"Expected a torch.device with a specified index or an integer, but got: {device}")
    THREAD.index = get_gpu(device).device.index


def _exchange_device(index: int) -> int:
    """Select a device and return the one before, for `with torch.cuda.device(...)`; -1 changes nothing."""
    before = THREAD.index
    if index >= 0:
        _set_device(index)
    return before


def _get_properties(device: Any = None) -> SimpleNamespace:
    gpu = get_gpu(device)
    owner = os.getpid() if len(memory.GPUS) == 1 else "machine"
    uuid = f"GPU-{owner}-{gpu.device.index}"
    return SimpleNamespace(name="Emulated GPU", uuid=uuid, total_memory=gpu.capacity, major=8, minor=0)


def _get_free_and_total(device: Any = None) -> tuple[int, int]:
    gpu = get_gpu(device)
    return gpu.capacity - gpu.allocated, gpu.capacity


def _reset_peak(device: Any = None) -> None:
    gpu = get_gpu(device)
    gpu.peak = gpu.allocated


def _seed_all(seed: int) -> None:
    for gpu in memory.GPUS:
        gpu.generator.manual_seed(seed)


def _make_generator(self: Rand, device: torch.device | str = "cpu") -> torch.Generator:
    if torch.device(device).type == "cuda":
        return CudaGenerator().manual_seed(self.seed)
    return _make_cpu_generator(self)


def _init_autocast_on_cpu(self: Any, device_type: str, dtype: Any = None, *args: Any, **kwargs: Any) -> None:
    if device_type == "cuda":
        device_type = "cpu"
        dtype = dtype or torch.float16
    _init_autocast(self, device_type, dtype, *args, **kwargs)


def _answer_for_cpu(ask: Callable[[str], Any]) -> Callable[..., Any]:
    return lambda device_type="cuda": ask(device_type.replace("cuda", "cpu"))


def _record(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        CALLS.append(name)
        return function(*args, **kwargs)

    return call


def install(patch: pytest.MonkeyPatch) -> None:
    functions: dict[str, Callable[..., Any]] = {
        "is_available": lambda: True,
        "is_bf16_supported": lambda *_, **__: True,
        "is_current_stream_capturing": lambda: False,
        "init": _do_nothing,
        "device_count": lambda: len(memory.GPUS),
        "current_device": lambda: THREAD.index,
        "set_device": _set_device,
        "_exchange_device": _exchange_device,
        "_maybe_exchange_device": _exchange_device,
        "get_device_properties": _get_properties,
        "synchronize": nccl.synchronize,
        "current_stream": streams.get_current,
        "default_stream": streams.get_default,
        "stream": streams.use_stream,
        "get_rng_state": lambda device=None: get_gpu(device).generator.get_state(),
        "set_rng_state": lambda state, device=None: get_gpu(device).generator.set_state(state),
        "manual_seed": lambda seed: get_gpu().generator.manual_seed(seed),
        "mem_get_info": _get_free_and_total,
        "memory_allocated": lambda device=None: get_gpu(device).allocated,
        "max_memory_allocated": lambda device=None: get_gpu(device).peak,
        "reset_peak_memory_stats": _reset_peak,
    }
    for name, function in functions.items():
        patch.setattr(torch.cuda, name, _record(name, function))
        if hasattr(torch.cuda.random, name):
            patch.setattr(torch.cuda.random, name, function)
    patch.setattr(torch.cuda, "manual_seed_all", _seed_all)  # `torch.manual_seed` calls it on any machine
    patch.setattr(torch.cuda, "Event", _Event)
    patch.setattr(torch.cuda, "Stream", _Stream)
    patch.setattr(torch.cuda, "default_generators", tuple(gpu.generator for gpu in memory.GPUS))
    patch.setattr(torch.backends.cudnn, "is_acceptable", lambda tensor: False)
    accelerator = {
        "current_accelerator": lambda check_available=False: torch.device("cuda"),
        "current_device_index": functions["current_device"],
        "set_device_index": _set_device,
        "current_stream": streams.get_current,
        "synchronize": nccl.synchronize,
        "empty_cache": _do_nothing,
    }
    for name, function in accelerator.items():
        patch.setattr(torch.accelerator, name, function, raising=False)
    patch.setattr(Rand, "generator", _make_generator)
    patch.setattr(torch.autocast, "__init__", _init_autocast_on_cpu)
    for name in ("is_autocast_enabled", "get_autocast_dtype"):
        patch.setattr(torch, name, _answer_for_cpu(getattr(torch, name)))
