"""A client's handling of messages, without a network."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

from quorate.core.settings import FederationSettings
from quorate.engines.grpc.client import FederationClient
from quorate.engines.grpc.client_storage import ClientStore
from quorate.engines.grpc.protocol import RequestState

REQUEST = "a" * 32


def test_a_reply_that_is_dropped_before_its_upload_begins_causes_no_error(tmp_path):
    lines, sent = [], []

    async def write(message):
        sent.append(message)

    async def main():
        identity = SimpleNamespace(addresses=("a",), federation="test")
        runtime = SimpleNamespace(explain=str, problem=None)
        client = FederationClient(identity, runtime, tmp_path, FederationSettings(), lines.append)
        client._store = ClientStore(tmp_path)
        client._store.content.write_bytes(b"reply")
        client._call = SimpleNamespace(write=write)
        client._request = REQUEST
        client._reply = SimpleNamespace(id=REQUEST, bytes=5, round=0)
        client._upload_reply(0)
        await client._dispatch_message(RequestState(id=REQUEST, state="dropped", why="too late"), memoryview(b""))
        await asyncio.gather(*client._uploads)

    asyncio.run(main())
    assert not sent
    assert lines == ["the server has dropped a reply: too late"]
