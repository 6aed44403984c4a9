"""Records where the host waits for values of a GPU, emulated or real."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from tests.emulated_gpu import memory

_RETURN_VALUES = {"_local_scalar_dense", "item", "is_nonzero", "equal", "allclose"}
_SIZE_BY_VALUES = {"nonzero", "masked_select", "bincount", "_unique2", "unique_dim", "unique_consecutive"}
_LIBRARIES = (str(Path(torch.__file__).parent), str(Path(__file__).parent))
_recordings: list[list[str]] = []


@contextmanager
def record_host_reads() -> Iterator[list[str]]:
    """Yield a list that gets an entry "operator at file:line" for each read, such as `item()` or `cpu()`."""
    with ExitStack() as stack:
        if not memory.GPUS and not _recordings:
            stack.enter_context(_RealReads())
        _recordings.append([])
        stack.callback(_recordings.pop)
        yield _recordings[-1]


def describe_caller() -> str:
    frame = sys._getframe()
    while frame.f_back is not None and frame.f_code.co_filename.startswith(_LIBRARIES):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


def note_read(name: str) -> None:
    for reads in _recordings:
        reads.append(f"{name} at {describe_caller()}")


def note_operator(name: str, args: Any, result: Any) -> None:
    """Record an operator that has run, if it has read from a GPU."""
    if _recordings and args and isinstance(args[0], Tensor) and is_read(name, args, result):
        note_read(name)


def is_read(name: str, args: Any, result: Any) -> bool:
    if name == "copy_":
        is_queued = len(args) > 2 and args[2] and args[0].is_pinned()
        return args[0].is_cpu and isinstance(args[1], Tensor) and args[1].is_cuda and not is_queued
    if not args[0].is_cuda:
        return False
    if name in ("_to_copy", "to"):
        return result.is_cpu
    if name == "index":
        return any(each is not None and each.is_cuda and each.dtype == torch.bool for each in args[1])
    return name in _RETURN_VALUES or name in _SIZE_BY_VALUES


class _RealReads(TorchDispatchMode):
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        note_operator(func.overloadpacket.__name__, args, result)
        return result
