"""Broadcasts of requests: tensors are sent in chunks named by their SHA-256, each at most once to a client.

The server sends a client only the chunks that it lacks. The client caches the chunks of its last request on the disk,
so that after a disconnection or a crash only the rest is sent.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import Tensor

from quorate.engines.grpc.protocol import RequestHeader
from quorate.federated import Request
from quorate.network.frames import MalformedMessage
from quorate.network.serialization import Blob, map_tensor

_JOURNAL = ".held"  # suffix of the file that lists the chunks in a broadcast's file, one a line
_LINE = re.compile("([0-9]{1,16}) ([0-9]{1,8}) ([0-9a-f]{64})")  # offset, bytes, SHA-256


@dataclass(frozen=True)
class Broadcast:
    """A request as the server sends it.

    Args:
        request: the request that the server program made.
        header: the request's header, which lists the chunks.
        blob: the tensors' bytes.
        numbers: index of each chunk, by its SHA-256.
    """

    request: Request
    header: RequestHeader
    blob: Blob
    numbers: dict[str, int]

    @classmethod
    def from_request(cls, request: Request, blob: Blob) -> Broadcast:
        """Build the broadcast of a request, with an id that is a digest of its content.

        Args:
            blob: the request's serialized tensors.
        """
        fields: dict[str, Any] = {
            "round": request.round,
            "what": request.kind,
            "numbers": dict(request.numbers),
            "tensors": blob.specs,
            "bytes": blob.bytes,
            "chunk": blob.chunk,
            "chunks": blob.chunks,
        }
        without_id = RequestHeader(id="0" * 32, **fields).model_dump_json()
        header = RequestHeader(id=hashlib.sha256(without_id.encode()).hexdigest()[:32], **fields)
        return cls(request, header, blob, chunk_numbers(blob.chunks))


def chunk_numbers(chunks: Iterable[str]) -> dict[str, int]:
    """Return the index of each chunk by its SHA-256; duplicate chunks get the first index."""
    numbers: dict[str, int] = {}
    for number, sha256 in enumerate(chunks):
        numbers.setdefault(sha256, number)
    return numbers


@dataclass(frozen=True)
class ChunkLocation:
    """Where a cached chunk is on the disk."""

    path: Path
    start: int
    count: int

    def read(self) -> bytes:
        """Read the chunk's bytes; they may be truncated or wrong if the file is damaged."""
        try:
            with self.path.open("rb") as file:
                file.seek(self.start)
                return file.read(self.count)
        except OSError:
            return b""


class CorruptedChunk(Exception):
    """A cached chunk does not match its SHA-256."""


class ChunkCache:
    """The chunks of a client's last request, on its disk.

    Args:
        folder: the cache folder, created if it is missing; no other process may use it.
    """

    def __init__(self, folder: Path) -> None:
        """Create the cache's folder if it does not exist."""
        self.folder = folder
        folder.mkdir(parents=True, exist_ok=True)

    def locations(self) -> dict[str, ChunkLocation]:
        """Return where the cached chunks are, by their SHA-256."""
        locations = {}
        for journal in sorted(self.folder.glob(f"*{_JOURNAL}")):
            for line in journal.read_text("ascii", "replace").splitlines():
                if match := _LINE.fullmatch(line):
                    locations[match[3]] = ChunkLocation(journal.with_suffix(""), int(match[1]), int(match[2]))
        return locations

    def keep_only(self, name: str) -> None:
        """Delete the cached chunks of all broadcasts except the named one."""
        for path in list(self.folder.iterdir()):
            if path.stem != name:
                path.unlink(missing_ok=True)


class PartialRequest:
    """A request that is being received: each chunk is written to its place in a file when it arrives.

    Args:
        cache: the client's chunk cache; chunks that are already cached do not count as `missing`.

    Raises:
        CorruptedChunk: if a cached chunk is damaged; the chunks of its broadcast are deleted.
    """

    def __init__(self, header: RequestHeader, cache: ChunkCache) -> None:
        """Allocate the request's file, copy verified chunks from the cache into it, and evict other cache files."""
        self.header = header
        name = hashlib.sha256(f"{header.bytes} {header.chunk} {header.chunks}".encode()).hexdigest()[:32]
        self._path = cache.folder / name
        self._journal = self._path.with_suffix(_JOURNAL)
        self._starts: dict[str, list[int]] = {}
        for number, sha256 in enumerate(header.chunks):
            self._starts.setdefault(sha256, []).append(number * header.chunk)
        cached = cache.locations()
        self.missing = self._starts.keys() - cached.keys()
        if not self._path.exists():
            self._path.touch()
            os.truncate(self._path, header.bytes)
        for sha256 in self._starts.keys() & cached.keys():
            content = cached[sha256].read()
            if hashlib.sha256(content).hexdigest() != sha256:
                cached[sha256].path.with_suffix(_JOURNAL).unlink()
                raise CorruptedChunk("a cached chunk is damaged")
            if cached[sha256].path != self._path:
                self._write_chunk(sha256, content)
        cache.keep_only(name)

    @property
    def content(self) -> Tensor:
        """The bytes of all chunks, (n,) of uint8, once none is missing; writing to them does not change the cache."""
        return map_tensor(self._path, self.header.bytes)

    def location(self, sha256: str) -> ChunkLocation | None:
        """Return a chunk's location on disk; None if it is missing or does not belong to this request."""
        if sha256 in self.missing or sha256 not in self._starts:
            return None
        start = self._starts[sha256][0]
        return ChunkLocation(self._path, start, min(self.header.chunk, self.header.bytes - start))

    def _write_chunk(self, sha256: str, content: bytes | memoryview) -> None:
        """Write a chunk at each of its offsets in the request's file, and record it in the journal."""
        starts = self._starts[sha256]
        if any(len(content) != min(self.header.chunk, self.header.bytes - start) for start in starts):
            raise MalformedMessage(f"a chunk of the wrong length, {len(content)} bytes")
        with self._path.open("r+b") as file:
            for start in starts:
                file.seek(start)
                file.write(content)
        with self._journal.open("a") as file:
            file.write(f"{starts[0]} {len(content)} {sha256}\n")

    def add(self, sha256: str, content: memoryview) -> None:
        """Verify a received chunk and write it to the request's file, if it is still missing.

        Raises:
            MalformedMessage: if its bytes do not match its SHA-256.
        """
        if sha256 in self.missing:
            if hashlib.sha256(content).hexdigest() != sha256:
                raise MalformedMessage("a chunk that does not match its SHA-256")
            self._write_chunk(sha256, content)
            self.missing.discard(sha256)
