"""The options of gRPC connections."""

from __future__ import annotations

import asyncio
import importlib.util
from pathlib import Path

import grpc
import pytest

from quorate.core.settings import FederationSettings
from quorate.network.channels import channel_options
from tests.engines.federation_lab import run


def test_grpc_knows_every_option_by_its_name():
    library = importlib.util.find_spec("grpc._cython.cygrpc").origin
    content = Path(library).read_bytes()
    assert [name for name, _ in channel_options(FederationSettings()) if name.encode() not in content] == []


@pytest.mark.parametrize(("server", "client"), [(5, 0.1), (0.1, 5)])
def test_a_side_may_ping_more_often_than_the_other_one(server, client):
    async def serve(_, context):
        await context.read()

    async def main():
        listener = grpc.aio.server(options=channel_options(FederationSettings(keepalive=server)))
        handler = grpc.method_handlers_generic_handler("test", {"Wait": grpc.stream_stream_rpc_method_handler(serve)})
        listener.add_generic_rpc_handlers((handler,))
        port = listener.add_insecure_port("127.0.0.1:0")
        await listener.start()
        options = channel_options(FederationSettings(keepalive=client))
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options) as channel:
            call = channel.stream_stream("/test/Wait")()
            await call.wait_for_connection()
            await asyncio.sleep(0.8)  # gRPC ends a connection after the third ping that comes too soon
            assert not call.done()
            call.cancel()
        await listener.stop(0)

    run(main)
