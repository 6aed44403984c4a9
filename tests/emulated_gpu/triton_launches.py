"""Launches Triton's kernels on an emulated GPU: they are queued, and run in Triton's interpreter."""

from __future__ import annotations

import threading
from typing import Any

import pytest
import torch
from torch import Tensor

from quorate.exchange.encoding import kernels
from tests.emulated_gpu import streams
from tests.emulated_gpu.memory import THREAD, find_gpu
from tests.emulated_gpu.streams import SPEEDS

_usable = kernels.usable
_interpreting = threading.Lock()


def _make_alias(value: Any) -> Any:
    """Return a tensor of the CPU with the memory of a contiguous one."""
    if not isinstance(value, Tensor):
        return value
    memory = torch._C.TensorBase.numpy(value.detach().view(-1).view(torch.uint8))
    return torch.from_numpy(memory).view(value.dtype).view(value.shape)


def install(patch: pytest.MonkeyPatch) -> None:
    """Let Quorate use its kernels; this needs TRITON_INTERPRET=1, unless only their time is emulated."""
    from triton.runtime.jit import KernelInterface

    def bind(kernel: Any, grid: Any) -> Any:
        def launch(*args: Any, **options: Any) -> None:
            tensors = [each for each in args if isinstance(each, Tensor)]
            for each in tensors:
                if find_gpu(each) != torch.device("cuda", THREAD.index):
                    raise ValueError(f"Pointer argument cannot be accessed from Triton: it is on {each.device}")
            name = kernel.fn.__name__
            streams.count("operators", name)
            passes = 2 if name == "_merge" else 1  # it also writes both models
            size = passes * sum(each.nbytes for each in tensors if each.dim() == 1)
            streams.get_current().launch(name, size / SPEEDS.memory)
            if SPEEDS.largest == float("inf"):
                with _interpreting, torch._C._DisableTorchDispatch():
                    kernel.run(*map(_make_alias, args), grid=grid, warmup=False, **options)

        return launch

    patch.setattr(KernelInterface, "__getitem__", bind)
    patch.setattr(kernels, "usable", _usable)
