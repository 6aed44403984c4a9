"""Queues each operator on its stream, and leaves out the arithmetic of large ones if only time is of interest."""

from __future__ import annotations

import mmap
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from tests.emulated_gpu import streams
from tests.emulated_gpu.memory import CPU, find_gpu, find_storage
from tests.emulated_gpu.streams import SPEEDS

ALLOCATIONS = {"empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided"}
_CHUNK, _CHUNKS, _TENSORS = 1 << 16, 320, 64  # that one launch of an operator on lists takes at most
_WRITES_TO = {"_fused_adamw_": 3 / 4, "_fused_adam_": 3 / 4}  # the share of the arguments that is also written
_zeros = torch.zeros
_shapes: dict[Any, Any] = {}


def _count_bytes(tensor: Tensor) -> int:
    return 0 if tensor.is_sparse else tensor.numel() * tensor.element_size()


def is_large(tensors: list[Tensor]) -> bool:
    return SPEEDS.largest < float("inf") and sum(each.numel() for each in tensors) > SPEEDS.largest


def queue(name: str, device: torch.device, args: Any, tensors: list[Tensor]) -> None:
    """Queue an operator that reads or writes each of some tensors once."""
    size = sum(map(_count_bytes, tensors))
    launches = 1
    if args and isinstance(args[0], list) and args[0] and isinstance(args[0][0], Tensor):
        chunks = sum(-(-each.numel() // _CHUNK) for each in args[0])
        launches = max(-(-chunks // _CHUNKS), -(-len(args[0]) // _TENSORS))
    if name in _WRITES_TO:
        size *= 1 + _WRITES_TO[name]
    elif name.endswith("_") and "copy" not in name and name not in ("zero_", "fill_"):
        size += sum(map(_count_bytes, args[0] if isinstance(args[0], list) else args[:1]))
    for _ in range(launches):
        streams.get_current(device).launch(name, size / SPEEDS.memory / launches)


def queue_transfer(device: torch.device, tensor: Tensor, on_host: Tensor, non_blocking: bool, name: str) -> bool:
    """Queue a copy between host and GPU; return whether the host has gone on without waiting for it."""
    stream = streams.get_current(device)
    stream.launch(name, _count_bytes(tensor) / SPEEDS.bus)
    if non_blocking and hasattr(find_storage(on_host), "is_page_locked"):
        return True
    stream.synchronize(name)
    return False


def hide_until_waited(copy: Tensor, device: torch.device) -> None:
    """Fill a copy from a GPU with NaN until the host has waited for it, which a real one does not guarantee."""
    if copy.is_contiguous() and copy.numel():
        memory = torch._C.TensorBase.numpy(copy.view(-1).view(torch.uint8))
        values = memory.copy()
        memory.fill(255)
        streams.deliver_at(streams.get_current(device).end, lambda: np.copyto(memory, values))


def make_zeros(like: Tensor) -> Tensor:
    """Return zeros whose pages take no memory until they are written."""
    size = like.untyped_storage().nbytes()
    if size < mmap.PAGESIZE:
        return _zeros(like.shape, dtype=like.dtype)
    memory = torch.frombuffer(mmap.mmap(-1, size, mmap.MAP_PRIVATE), dtype=torch.uint8).untyped_storage()
    return _zeros(0, dtype=like.dtype, device=CPU).set_(memory, 0, like.shape, like.stride())


def _describe(value: Any) -> Any:
    if isinstance(value, Tensor):
        return value.shape, value.stride(), value.dtype
    return tuple(map(_describe, value)) if isinstance(value, list | tuple) else value


def skip(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Return what an operator would, but with zeros, and without any change to its arguments."""
    schema = func._schema
    if not schema.returns:
        return None
    if schema.is_mutable:
        return kwargs.get("out", args[0])
    key = (func, _describe(args), _describe(tuple(kwargs.items())))
    if key not in _shapes:
        meta_args, meta_kwargs = tree_map_only(
            Tensor, lambda each: torch._C.TensorBase.to(each, "meta"), (args, kwargs)
        )
        if "device" in meta_kwargs:
            meta_kwargs["device"] = torch.device("meta")
        _shapes[key] = func(*meta_args, **meta_kwargs)
    like = _shapes[key]
    if isinstance(like, list | tuple) and like and not any(each.dim() or each.dtype != like[0].dtype for each in like):
        return type(like)(_zeros(len(like), dtype=like[0].dtype).unbind())
    return tree_map_only(Tensor, make_zeros, like)


def find_any_gpu(tensors: list[Tensor]) -> torch.device | None:
    return next(filter(None, map(find_gpu, tensors)), None)
