from __future__ import annotations

import pytest
import torch

from quorate.engines.grpc.broadcast import ChunkCache, CorruptedChunk, PartialRequest
from quorate.engines.grpc.protocol import RequestHeader
from quorate.network.frames import MalformedMessage
from quorate.network.serialization import Blob


def request(*values: float) -> tuple[RequestHeader, Blob]:
    """Return a request with chunks of four numbers."""
    blob = Blob({"parameters": (torch.tensor(values, dtype=torch.float32),)}, 16)
    fields = {"round": 0, "what": "train", "numbers": {}, "tensors": blob.specs, "bytes": blob.bytes}
    return RequestHeader(id="2" * 32, chunk=16, chunks=blob.chunks, **fields), blob


def test_a_damaged_chunk_is_missing_again(tmp_path):
    cache, (header, blob) = ChunkCache(tmp_path), request(0, 1, 2, 3, 4, 5)
    partial = PartialRequest(header, cache)
    partial.add(blob.chunks[0], memoryview(blob.read(0, 16)))
    assert partial.missing == {blob.chunks[1]}
    assert PartialRequest(header, cache).missing == {blob.chunks[1]}
    (file,) = (path for path in tmp_path.iterdir() if not path.suffix)
    file.write_bytes(b"x" * 24)
    with pytest.raises(CorruptedChunk):
        PartialRequest(header, cache)
    assert PartialRequest(header, cache).missing == set(blob.chunks)


def test_a_chunk_that_does_not_match_its_digest_is_refused(tmp_path):
    header, blob = request(0, 1, 2, 3, 4, 5)
    partial = PartialRequest(header, ChunkCache(tmp_path))
    with pytest.raises(MalformedMessage, match="does not match its SHA-256"):
        partial.add(blob.chunks[0], memoryview(blob.read(0, 15)))
    assert partial.missing == set(blob.chunks)


def test_chunks_of_the_last_broadcast_are_reused_and_all_others_deleted(tmp_path):
    cache = ChunkCache(tmp_path)
    first, blob = request(1, 2, 3, 4, 5, 6)
    partial = PartialRequest(first, cache)
    for number, sha256 in enumerate(blob.chunks):
        partial.add(sha256, memoryview(blob.read(16 * number, min(24, 16 * number + 16))))
    before = partial.content
    second, blob = request(7, 7, 7, 7, 1, 2, 3, 4, 1, 2, 3, 4, 8)
    partial = PartialRequest(second, cache)
    assert partial.missing == {blob.chunks[0], blob.chunks[3]}
    partial.add(blob.chunks[3], memoryview(blob.read(48, 52)))
    partial = PartialRequest(second, ChunkCache(tmp_path))
    partial.add(blob.chunks[0], memoryview(blob.read(0, 16)))
    assert not partial.missing
    assert partial.content.numpy().tobytes() == blob.read(0, 52)
    partial.content.zero_()
    assert partial.content.numpy().tobytes() == blob.read(0, 52)
    assert torch.equal(before.view(torch.float32), torch.arange(1.0, 7))
    assert len(list(tmp_path.iterdir())) == 2
    (journal,) = tmp_path.glob("*.held")
    with journal.open("ab") as file:
        file.write(b"\xff 1\n99999999999999999 1 x\n9999999999999999 99999999 " + b"0" * 64)
    assert PartialRequest(second, ChunkCache(tmp_path)).missing == set()
