"""Writes and reads safetensors files without a second copy of their tensors in memory.

`safetensors.torch.save` builds the whole file in memory, and `save_file` refuses views of one tensor and moves all
tensors from a GPU at once. The format is described at https://huggingface.co/docs/safetensors.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from functools import cache
from itertools import chain
from pathlib import Path

import torch
from safetensors import safe_open
from safetensors.torch import save
from torch import Tensor

from quorate.core.files import write_atomically
from quorate.core.library_versions import is_older

_PIECE = 1 << 24  # bytes that are copied from a GPU at once
_ALIGNMENT = 64  # bytes, of the tensors that PyTorch allocates


def iterate_bytes(tensor: Tensor) -> Iterator[memoryview]:
    """Yield the bytes of a tensor's entries in pieces; those of a contiguous tensor on the CPU are not copied."""
    flat = tensor.detach().resolve_conj().resolve_neg().contiguous().reshape(-1)
    for piece in flat.split(_PIECE // flat.element_size()) if len(flat) else ():
        piece = piece.cpu()
        yield piece.as_strided(piece.shape, (1,)).view(torch.uint8).numpy().data  # one entry may have any stride


@cache
def _describe_dtype(dtype: torch.dtype) -> tuple[str, int]:
    """Return the name of a dtype in safetensors files, and the number of values that one entry packs."""
    content = save({"sample": torch.empty(1, dtype=dtype, device="cpu")})
    length = int.from_bytes(content[:8], "little")
    sample = json.loads(content[8 : 8 + length])["sample"]
    return sample["dtype"], sample["shape"][0]


def write_tensors(
    path: Path, tensors: Mapping[str, Tensor], metadata: Mapping[str, str] | None = None, private: bool = False
) -> None:
    """Write a safetensors file atomically. The tensors may share memory, and may be on any device.

    Args:
        private: Whether only the owner may read the file.

    Raises:
        WriteError: If the file can't be written.
    """
    names = sorted(tensors, key=lambda name: (-tensors[name].element_size(), name))  # so that each one is aligned
    header: dict[str, object] = {} if metadata is None else {"__metadata__": dict(metadata)}
    offset = 0
    for name in names:
        tensor = tensors[name]
        size = tensor.numel() * tensor.element_size()
        dtype, packed = _describe_dtype(tensor.dtype)
        shape = list(tensor.shape)
        if shape:
            shape[-1] *= packed
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": [offset, offset + size]}
        offset += size
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % 8)
    content = (piece for name in names for piece in iterate_bytes(tensors[name]))
    write_atomically(path, chain([len(text).to_bytes(8, "little"), text], content), private)


def read_tensors(path: Path) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return the tensors and the metadata of a safetensors file; the tensors own their memory, and may be written to.

    Raises:
        SafetensorError: If the file is damaged.
        OSError: If it can't be read.
    """
    if is_older("safetensors", "0.8"):  # which can only map the file into memory
        with safe_open(path, framework="pt") as file:
            return {name: file.get_tensor(name).clone() for name in file.keys()}, file.metadata() or {}  # noqa: SIM118
    with safe_open(path, framework="pt", backend="pread") as file:
        return {name: align(file.get_tensor(name)) for name in file.keys()}, file.metadata() or {}  # noqa: SIM118


def align(tensor: Tensor) -> Tensor:
    """Copy a tensor if it is not 64-byte aligned, since alignment can affect the rounding of matrix products."""
    return tensor.clone() if tensor.data_ptr() % _ALIGNMENT else tensor
