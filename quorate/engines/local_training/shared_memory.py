"""Messages between processes of one machine: pickled Python objects, with their tensors in shared memory.

The tensors of a message lie in an anonymous file in memory, which is freed with the last process that has it open. So
nothing is left behind, however a process ends. For Linux only, and only between processes that trust each other.
"""

from __future__ import annotations

import io
import mmap
import os
import pickle
import socket
import struct
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from quorate.engines.processes.memory_files import create_file
from quorate.engines.processes.shared_memory import receive_with_file
from quorate.federated.lazy_updates import materialize_tensor

_HEADER = struct.Struct("<QQ")  # bytes of the pickle, bytes of the tensors
_LARGE = 1 << 20  # bytes
_ALIGNMENT = 64  # bytes

Place = tuple[int, torch.dtype, tuple[int, ...], bool | None]
"""A tensor's location in shared memory: (offset in bytes, dtype, shape, `requires_grad` if a parameter, else None)."""


class _Pickler(pickle.Pickler):
    """Pickles an object without its tensors, and assigns each distinct tensor a location in shared memory."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, protocol=pickle.HIGHEST_PROTOCOL)
        self.tensors: list[Tensor] = []
        self.end = 0
        self.places: dict[int, Place] = {}
        self._alive: list[object] = []  # so that no other object gets their ids

    def persistent_id(self, value: object) -> object:
        """Assign a tensor an aligned location in shared memory and return it; return None for other values."""
        if not isinstance(value, Tensor):
            return None
        if id(value) not in self.places:
            tensor = materialize_tensor(value).detach().contiguous()
            trained = value.requires_grad if isinstance(value, nn.Parameter) else None
            self.places[id(value)] = self.end, tensor.dtype, tuple(tensor.shape), trained
            self.tensors.append(tensor)
            self._alive.append(value)
            self.end += -(-tensor.numel() * tensor.element_size() // _ALIGNMENT) * _ALIGNMENT
        return self.places[id(value)]


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, memory: mmap.mmap | None) -> None:
        super().__init__(file)
        self._memory, self._tensors = memory, dict[object, Tensor]()

    def persistent_load(self, place: Any) -> Tensor:
        """Return the tensor at a location in shared memory, mapping each location only once."""
        if place not in self._tensors:
            self._tensors[place] = _map_tensor(self._memory, place)
        return self._tensors[place]


class SharedMessage:
    """A pickled object with its tensors in shared memory; it can be sent repeatedly, and is freed on context exit.

    Raises:
        OSError: if there is not enough memory.
        Exception: what pickling raises, if the object can't be pickled.
    """

    def __init__(self, content: object) -> None:
        """Pickle an object, and write its tensors to a new shared-memory file."""
        file = io.BytesIO()
        self._pickler = _Pickler(file)
        self._pickler.dump(content)
        self._pickle, self._memory = file.getvalue(), create_file()
        try:
            os.ftruncate(self._memory, self._pickler.end)
            start = 0
            for tensor in self._pickler.tensors:
                start += -(-_write_tensor(self._memory, tensor, start) // _ALIGNMENT) * _ALIGNMENT
        except BaseException:
            os.close(self._memory)
            raise

    def send(self, to: socket.socket) -> None:
        """Send the message.

        Raises:
            OSError: if the other process has ended.
        """
        socket.send_fds(to, [_HEADER.pack(len(self._pickle), self._pickler.end)], [self._memory])
        to.sendall(self._pickle)

    def share(self, tensors: Iterable[Tensor]) -> None:
        """Move large tensors of the message into its shared memory, so that they are stored once for all processes."""
        large = [each for each in tensors if type(each) is Tensor and each.numel() * each.element_size() >= _LARGE]
        memory = mmap.mmap(self._memory, self._pickler.end) if large else None
        for tensor in large:
            tensor.set_(_map_tensor(memory, self._pickler.places[id(tensor)]))  # type: ignore[call-overload]

    def __enter__(self) -> SharedMessage:
        return self

    def __exit__(self, *error: object) -> None:
        """Close the shared-memory file."""
        os.close(self._memory)


def _write_tensor(file: int, tensor: Tensor, start: int) -> int:
    """Write a tensor's values to a file at offset `start`, and return their size in bytes."""
    raw = tensor.reshape(-1).view(torch.uint8).numpy().data if tensor.numel() else memoryview(b"")
    written = 0
    while written < len(raw):
        written += os.pwrite(file, raw[written:], start + written)
    return written


def _map_tensor(memory: mmap.mmap | None, place: Place) -> Tensor:
    """Return a tensor that views the given location in shared memory."""
    start, dtype, shape, trained = place
    count = torch.Size(shape).numel()
    if not count or memory is None:
        tensor = torch.empty(shape, dtype=dtype)
    else:
        tensor = torch.frombuffer(memory, dtype=dtype, count=count, offset=start).view(shape)
    return tensor if trained is None else nn.Parameter(tensor, requires_grad=trained)


def send(to: socket.socket, content: object) -> None:
    """Send an object over a socket as a `SharedMessage`; raises the same errors as that class."""
    with SharedMessage(content) as message:
        message.send(to)


def receive(source: socket.socket) -> Any:
    """Block until an object arrives on the socket, and return it; the receiver may modify its tensors.

    Raises:
        EOFError: if the other process has ended.
        OSError: likewise.
    """
    header, files = receive_with_file(source, _HEADER.size)
    try:
        length, size = _HEADER.unpack(header)
        memory = mmap.mmap(files[0], size) if size else None
    finally:
        for file in files:
            os.close(file)
    return _Unpickler(io.BytesIO(receive_with_file(source, length)[0]), memory).load()
