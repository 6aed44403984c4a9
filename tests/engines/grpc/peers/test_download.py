from __future__ import annotations

import asyncio
import tempfile
import time
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.engines.grpc.peers.download import ChunkDownload, ChunkNotHeld, DownloadActions, PeerFailed
from tests.engines.grpc.peers.network import broadcast, content, partial

TIMEOUT = 0.1  # seconds
REQUEST = broadcast(6)
CHUNKS = list(REQUEST.numbers)
BEHAVIOURS = ("honest", "late", "without", "dead", "silent", "lying", "short", "never ready")


class Clients:
    """Other clients, each of one behaviour, and a server that sends what it is asked for."""

    def __init__(self, behaviours: list[str], folder: Path) -> None:
        self.behaviours, self.partial = behaviours, partial(folder, REQUEST)
        self.asked, self.reported, self.wrong, self.suspended = list[str](), list[str](), set[int](), set[int]()
        self.calls, self.download = list[tuple[int, str]](), None

    async def fetch(self, peer: int, sha256: str) -> bytes:
        self.calls.append((peer, sha256))
        behaviour, chunk = self.behaviours[peer], content(REQUEST, sha256)
        if behaviour == "silent":
            await asyncio.sleep(100)
        if behaviour == "dead":
            raise PeerFailed
        if behaviour == "without":
            raise ChunkNotHeld
        late = behaviour == "late" and self.calls.count((peer, sha256)) == 1
        if late or behaviour == "never ready":
            return b""
        return {"lying": b"x" * len(chunk), "short": chunk[:-1]}.get(behaviour, chunk)

    def request(self, chunks: list[str]) -> None:
        self.asked += chunks

    def report(self, chunks: list[str], wrong: list[int]) -> None:
        self.reported += chunks
        self.wrong |= set(wrong)

    async def run(self, sources: dict[str, list[int]]) -> None:
        actions = DownloadActions(self.fetch, lambda: None, self.request, self.report, self.suspended.add)
        self.download = ChunkDownload(self.partial, sources, actions, TIMEOUT)
        await asyncio.wait_for(self.download.run(), 20)


@pytest.mark.integration
@settings(max_examples=15)
@given(
    behaviours=st.lists(st.sampled_from(BEHAVIOURS), min_size=4, max_size=4),
    sources=st.lists(st.lists(st.integers(0, 3), max_size=2, unique=True), min_size=6, max_size=6),
)
def test_every_chunk_arrives_intact_or_is_requested_from_the_server(behaviours, sources):
    with tempfile.TemporaryDirectory() as folder:
        clients = Clients(behaviours, Path(folder))
        asyncio.run(clients.run(dict(zip(CHUNKS, sources, strict=True))))
        assert clients.partial.missing == set(clients.asked)
        assert sorted(clients.asked + clients.reported) == sorted(CHUNKS)
        assert all(behaviours[peer] not in ("honest", "without") for peer in clients.suspended)
        assert clients.wrong == {peer for peer, _ in clients.calls if behaviours[peer] in ("lying", "short")}
        for sha256 in clients.reported:
            location = clients.partial.location(sha256)
            assert location is not None
            assert location.read() == content(REQUEST, sha256)


def test_a_client_that_fails_is_not_asked_again(tmp_path):
    clients = Clients(["lying", "dead", "honest"], tmp_path)
    asyncio.run(clients.run({sha256: [number % 2, 2] for number, sha256 in enumerate(CHUNKS)}))
    assert [peer for peer, _ in clients.calls if peer < 2] == [0, 1]
    assert (clients.partial.missing, clients.asked, clients.suspended) == (set(), [], {0, 1})


@pytest.mark.integration
def test_a_client_without_a_chunk_is_waited_for_while_the_server_still_sends(tmp_path):
    clients = Clients(["never ready"], tmp_path)

    async def main() -> None:
        running = asyncio.create_task(clients.run({CHUNKS[1]: [0]}))
        await asyncio.sleep(3 * TIMEOUT)
        assert not clients.asked
        began = time.monotonic()
        for sha256 in [CHUNKS[0], *CHUNKS[2:]]:
            clients.partial.add(sha256, memoryview(content(REQUEST, sha256)))
            clients.download.chunk_arrived(sha256)
        await running
        assert time.monotonic() - began > 2 * TIMEOUT  # the server was as slow with its own chunks

    asyncio.run(main())
    assert (clients.asked, clients.suspended) == ([CHUNKS[1]], {0})
