"""Tensors as bytes: messages as one byte string, on the wire and in files, and trees as safetensors files.

Each tensor of a message begins at a multiple of 64 bytes. Files are written one tensor at a time and memory-mapped when
they are read, so that neither needs a second copy in memory.
"""

from __future__ import annotations

import ctypes
import hashlib
import json
import mmap
import os
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, cached_property
from pathlib import Path
from typing import IO, Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.files import sync_descriptor, sync_folder
from quorate.core.messages import Message, Ragged
from quorate.core.trees import Tree, leaves, nest
from quorate.network.frames import Spec

WRITE_BACK_BYTES = 1 << 24
"""The number of written bytes after which `start_write_back` is worth a call."""
_SYNC_FILE_RANGE_WRITE = 2
_HASH_BYTES, _HASH_THREADS = 1 << 24, 4  # from which chunks are hashed in several threads, and in how many
_ALIGNMENT = 64  # bytes
_SAFETENSORS_NAMES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.float8_e4m3fn: "F8_E4M3",
    torch.float8_e5m2: "F8_E5M2",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}
_DTYPES = {str(dtype).removeprefix("torch."): dtype for dtype in _SAFETENSORS_NAMES}


def message_specs(messages: Mapping[str, Message]) -> tuple[Spec, ...]:
    """Return the schema (`Spec`: dtypes and shapes) of each message, sorted by name."""
    return tuple(
        Spec(
            name=name,
            ragged=isinstance(message, Ragged),
            tensors=tuple((str(tensor.dtype).removeprefix("torch."), tuple(tensor.shape)) for tensor in message),
        )
        for name, message in sorted(messages.items())
    )


def describe_mismatch(specs: Sequence[Spec], limits: Mapping[str, Message], complete: bool = True) -> str | None:
    """Describe how declared tensors differ from those that the recipe's components send; None if they match.

    Args:
        limits: template tensors with the expected dtypes and shapes, by name; ragged ones have the maximum number of
            rows.
        complete: whether every expected message must be present.
    """
    names = [spec.name for spec in specs]
    if len(set(names)) < len(names) or not set(names) <= set(limits) or (complete and set(names) != set(limits)):
        return f"it holds {', '.join(sorted(names)) or 'nothing'}, not {', '.join(sorted(limits))}"
    for spec in specs:
        limit = limits[spec.name]
        ragged = isinstance(limit, Ragged)
        if ragged is not spec.ragged or len(spec.tensors) != len(limit):
            return f"its `{spec.name}` has {len(spec.tensors)} tensors, not {len(limit)}"
        for (dtype, shape), tensor in zip(spec.tensors, limit, strict=True):
            largest = tuple(tensor.shape)
            fits = (
                shape[1:] == largest[1:] and len(shape) == len(largest) and shape[0] <= largest[0]
                if ragged
                else (shape == largest)
            )
            if _DTYPES.get(dtype) is not tensor.dtype or not fits:
                expected = f"{str(tensor.dtype).removeprefix('torch.')}{list(largest)}"
                return f"its `{spec.name}` is {dtype}{list(shape)}, not {expected}{' or shorter' if ragged else ''}"
    return None


def byte_ranges(specs: Sequence[Spec]) -> tuple[list[list[tuple[int, int]]], int]:
    """Return (offset, length) of each tensor in the byte string, a list for each message, and the string's length."""
    offset, ranges = 0, []
    for spec in specs:
        row = []
        for dtype, shape in spec.tensors:
            offset = -(-offset // _ALIGNMENT) * _ALIGNMENT
            count = _DTYPES[dtype].itemsize * torch.Size(shape).numel()
            row.append((offset, count))
            offset += count
        ranges.append(row)
    return ranges, offset


def deserialize(specs: Sequence[Spec], content: Tensor) -> dict[str, Message]:
    """Return the messages in a byte string, (n,) of uint8; their tensors are views of it."""
    rows, _ = byte_ranges(specs)
    messages: dict[str, Message] = {}
    for spec, row in zip(specs, rows, strict=True):
        tensors = [
            content[start : start + count].view(_DTYPES[dtype]).view(shape)
            if count
            else torch.empty(shape, dtype=_DTYPES[dtype], device="cpu")
            for (dtype, shape), (start, count) in zip(spec.tensors, row, strict=True)
        ]
        messages[spec.name] = Ragged(tensors) if spec.ragged else tuple(tensors)
    return messages


class Blob:
    """Messages viewed as one serialized byte string, which is not copied until it is read.

    Args:
        messages: the messages by name; they must not be modified afterwards.
        chunk: the size of a chunk in bytes.
    """

    def __init__(self, messages: Mapping[str, Message], chunk: int) -> None:
        """Lay out the messages' tensors as one byte string, sorted by name, without concatenating them."""
        self.specs, self.chunk = message_specs(messages), chunk
        rows, self.bytes = byte_ranges(self.specs)
        self._parts = [
            (start, _tensor_bytes(tensor))
            for (_, message), row in zip(sorted(messages.items()), rows, strict=True)
            for tensor, (start, count) in zip(message, row, strict=True)
            if count
        ]

    def pieces(self, start: int, stop: int) -> list[bytes | memoryview]:
        """Return the bytes from `start` up to `stop` in pieces, without copying them."""
        pieces: list[bytes | memoryview] = []
        end = start
        for offset, view in self._parts:
            first, last = max(start, offset), min(stop, offset + len(view))
            if first < last:
                pieces += [bytes(first - end), view[first - offset : last - offset]]
                end = last
        return [piece for piece in (*pieces, bytes(stop - end)) if piece]

    def read(self, start: int, stop: int) -> bytes:
        """Return the bytes from `start` up to `stop`."""
        return b"".join(self.pieces(start, stop))

    def chunk_at(self, number: int) -> list[bytes | memoryview]:
        """Return the pieces of a chunk, counted from 0; the last chunk may be shorter."""
        return self.pieces(number * self.chunk, min(self.bytes, (number + 1) * self.chunk))

    @cached_property
    def chunks(self) -> tuple[str, ...]:
        """The SHA-256 of every chunk."""
        count = -(-self.bytes // self.chunk)
        chunks = map(self.chunk_at, range(count))
        if self.bytes < _HASH_BYTES:
            return tuple(map(_sha256, chunks))
        with ThreadPoolExecutor(_HASH_THREADS, "hash") as pool:  # all clients wait for this
            return tuple(pool.map(_sha256, chunks))

    @cached_property
    def sha256(self) -> str:
        """The SHA-256 of all bytes."""
        return _sha256(self.pieces(0, self.bytes))


def _sha256(pieces: Sequence[bytes | memoryview]) -> str:
    """Return the hexadecimal SHA-256 digest of the concatenated pieces."""
    digest = hashlib.sha256()
    for piece in pieces:
        digest.update(piece)
    return digest.hexdigest()


def _tensor_bytes(tensor: Tensor) -> memoryview:
    """Return a tensor's raw bytes, copying it only if it is not contiguous or not on the CPU."""
    return tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data


def save_blob(path: Path, blob: Blob) -> None:
    """Write messages to a file as one byte string."""
    with path.open("wb") as file:
        for piece in blob.pieces(0, blob.bytes):
            file.write(piece)


def map_bytes(path: Path) -> memoryview:
    """Return a file's bytes, memory-mapped and read-only.

    Raises:
        OSError: if it is missing.
    """
    with path.open("rb") as file:
        if not os.fstat(file.fileno()).st_size:
            return memoryview(b"")
        return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))


def map_tensor(path: Path, count: int) -> Tensor:
    """Return a file's bytes, (n,) of uint8, memory-mapped; writing to them does not change the file."""
    if not count:
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    storage = torch.UntypedStorage.from_file(str(path), shared=False, nbytes=count)
    return torch.empty(0, dtype=torch.uint8, device="cpu").set_(storage, 0, (count,))  # type: ignore[call-overload, no-any-return]


def save_tree(path: Path, tree: Tree, durable: bool = True) -> None:
    """Write a tree's tensors as a safetensors file, atomically.

    Args:
        durable: the file is on the disk, and not only in the operating system's cache, when this returns.
    """
    header: dict[str, object] = {}
    offset, tensors = 0, []
    # The largest tensor is first, so that it is aligned in a mapping of the file, and can be used without a copy.
    for name, leaf in sorted(
        leaves(tree), key=lambda each: (-each[1].numel() * each[1].element_size(), each[0].count("."))
    ):
        tensor = leaf.detach().cpu().contiguous()
        count = tensor.numel() * tensor.element_size()
        header[name] = {
            "dtype": _SAFETENSORS_NAMES[tensor.dtype],
            "shape": list(tensor.shape),
            "data_offsets": [offset, offset + count],
        }
        offset += count
        tensors.append(tensor)
    text = json.dumps(header).encode()
    text += b" " * (-(8 + len(text)) % _ALIGNMENT)
    temporary = path.with_name(f".{path.name}.part")
    with temporary.open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for tensor in tensors:
            content = _tensor_bytes(tensor) if tensor.numel() else b""
            for start in range(0, len(content), WRITE_BACK_BYTES):
                if file.write(content[start : start + WRITE_BACK_BYTES]) == WRITE_BACK_BYTES and durable:
                    start_write_back(file)
        if durable:
            file.flush()
            sync_descriptor(file.fileno(), data_only=True)
    os.replace(temporary, path)
    if durable:
        sync_folder(path.parent)


def load_tree(path: Path) -> Tree:
    """Read a file that `save_tree` has written.

    Raises:
        RunError: if it is missing or damaged.
    """
    try:
        with safe_open(path, framework="pt") as file:
            return nest({name: file.get_tensor(name) for name in file.keys()})  # noqa: SIM118 - no mapping
    except (SafetensorError, OSError) as error:
        raise RunError(f"`{path}` is missing or damaged: {error}") from error


def start_write_back(file: IO[bytes]) -> None:
    """Have Linux begin to write a file to the disk, so that a later sync waits less; this guarantees nothing."""
    if (sync_file_range := _find_sync_file_range()) is not None:
        sync_file_range(file.fileno(), ctypes.c_int64(0), ctypes.c_int64(0), _SYNC_FILE_RANGE_WRITE)


@cache
def _find_sync_file_range() -> Any:
    """Return the C library's `sync_file_range` function, or None if the platform lacks it."""
    return getattr(ctypes.CDLL(None), "sync_file_range", None)


def sync_file(path: Path) -> None:
    """Wait until a file's content is on the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        sync_descriptor(descriptor, data_only=True)
    finally:
        os.close(descriptor)
