"""Writes and reads safetensors files without a second copy of their tensors in memory.

`safetensors.torch.save` builds the whole file in memory, and `save_file` refuses views of one tensor and moves all
tensors from a GPU at once. The format is described at https://huggingface.co/docs/safetensors.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from itertools import chain
from pathlib import Path

import torch
from safetensors import TensorSpec, safe_open
from torch import Tensor

from quorate.core.files import write_atomically

_PIECE = 1 << 24  # bytes that are copied from a GPU at once
_ALIGNMENT = 64  # bytes, of the tensors that PyTorch allocates


def iterate_bytes(tensor: Tensor) -> Iterator[memoryview]:
    """Yield the bytes of a tensor's entries in pieces; those of a contiguous tensor on the CPU are not copied."""
    flat = tensor.detach().resolve_conj().resolve_neg().contiguous().reshape(-1)
    for piece in flat.split(_PIECE // flat.element_size()) if len(flat) else ():
        piece = piece.cpu()
        yield piece.as_strided(piece.shape, (1,)).view(torch.uint8).numpy().data  # one entry may have any stride


def write_tensors(path: Path, tensors: Mapping[str, Tensor], metadata: Mapping[str, str] | None = None) -> None:
    """Write a safetensors file atomically. The tensors may share memory, and may be on any device.

    Raises:
        WriteError: If the file can't be written.
    """
    names = sorted(tensors, key=lambda name: (-tensors[name].element_size(), name))  # so that each one is aligned
    header: dict[str, object] = {} if metadata is None else {"__metadata__": dict(metadata)}
    offset = 0
    for name in names:
        tensor = tensors[name]
        dtype, size = str(tensor.dtype).removeprefix("torch."), tensor.numel() * tensor.element_size()
        spec = TensorSpec(dtype=dtype, shape=tensor.shape, data_ptr=0, data_len=size)
        header[name] = {"dtype": spec.dtype, "shape": spec.shape, "data_offsets": [offset, offset + size]}
        offset += size
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % 8)
    content = (piece for name in names for piece in iterate_bytes(tensors[name]))
    write_atomically(path, chain([len(text).to_bytes(8, "little"), text], content))


def read_tensors(path: Path) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return the tensors and the metadata of a safetensors file; the tensors own their memory, and may be written to.

    Raises:
        SafetensorError: If the file is damaged.
        OSError: If it can't be read.
    """
    with safe_open(path, framework="pt", backend="pread") as file:
        return {name: align(file.get_tensor(name)) for name in file.keys()}, file.metadata() or {}  # noqa: SIM118


def align(tensor: Tensor) -> Tensor:
    """Copy a tensor if it is not 64-byte aligned, since alignment can affect the rounding of matrix products."""
    return tensor.clone() if tensor.data_ptr() % _ALIGNMENT else tensor
