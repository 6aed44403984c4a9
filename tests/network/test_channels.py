"""The options of gRPC connections."""

from __future__ import annotations

import asyncio
import importlib.util
import socket
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
import psutil
import pytest

from quorate.core.errors import RunError
from quorate.core.settings import FederationSettings
from quorate.network import channels, secure_server
from quorate.network.channels import channel_options
from quorate.network.identity import provisioning, x509
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from tests.engines.federation_lab import run


@pytest.mark.integration
def test_grpc_knows_every_option_by_its_name():
    library = importlib.util.find_spec("grpc._cython.cygrpc").origin
    content = Path(library).read_bytes()
    assert [name for name, _ in channel_options(FederationSettings()) if name.encode() not in content] == []


@pytest.mark.integration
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


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has TCP_USER_TIMEOUT")
@pytest.mark.parametrize(("keepalive", "milliseconds"), [(0.1, 20_000), (5, 20_000), (60, 60_000)])
def test_tcp_waits_out_a_short_outage_on_both_ends(keepalive, milliseconds):
    async def main():
        options = channel_options(FederationSettings(keepalive=keepalive))
        listener = grpc.aio.server(options=options)
        port = listener.add_insecure_port("127.0.0.1:0")
        await listener.start()
        timeouts = []
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options) as channel:
            await channel.channel_ready()
            for each in psutil.Process().net_connections("tcp"):
                if each.raddr and port in (each.laddr.port, each.raddr.port):
                    with socket.fromfd(each.fd, each.family, each.type) as end:
                        timeouts.append(end.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT))
        await listener.stop(0)
        assert timeouts == [milliseconds] * 2

    run(main)


@pytest.mark.parametrize(("jitter", "expected"), [(max, [1, 2, 4, 5, 5]), (min, [0.5, 1, 2, 2.5, 2.5])])
def test_the_back_off_doubles_up_to_its_limit(monkeypatch, jitter, expected):
    waited = []

    async def sleep(seconds):
        waited.append(seconds)

    monkeypatch.setattr(channels.asyncio, "sleep", sleep)
    monkeypatch.setattr(channels._JITTER, "uniform", jitter)
    for attempt in (0, 1, 2, 3, 10_000):
        asyncio.run(channels.back_off(attempt, 1.0, 5.0))
    assert waited == expected


@asynccontextmanager
async def serving(folder, answer):
    """Serve the method /a.Service/Answer; yield a client's identity and the address."""
    provisioning.init(folder, hosts=["127.0.0.1"])
    client = ClientIdentity.load(provisioning.invite(folder, "north").bundle)
    handler = grpc.method_handlers_generic_handler("a.Service", {"Answer": grpc.unary_unary_rpc_method_handler(answer)})
    async with secure_server.listening_async(
        "127.0.0.1:0", ServerIdentity.load(folder), [handler], (), grace=0, calls=4, failure=RunError("no port")
    ) as port:
        yield client, f"127.0.0.1:{port}"


@pytest.mark.parametrize("other", [{"server_name": "other.example"}, {"authority": x509.authority("b", 1).certificate}])
def test_a_channel_checks_the_name_and_the_authority_of_the_server(tmp_path, other):
    async def reverse(data, context):
        return data[::-1]

    async def main():
        async with serving(tmp_path / "net", reverse) as (client, address):
            settings = FederationSettings()
            assert await channels.call_once(client, address, settings, "/a.Service/Answer", b"ab", 60) == b"ba"
            async with channels.open_channel(client, address, channel_options(settings), **other) as channel:
                with pytest.raises(grpc.aio.AioRpcError) as error:
                    await channel.unary_unary("/a.Service/Answer")(b"ab", timeout=60)
            assert channels.is_certificate_mismatch(error.value.details())

    run(main)


def test_only_the_cancellation_of_its_own_task_cancels_a_call(tmp_path):
    async def main():
        arrived = asyncio.Event()

        async def answer(data, context):
            if data == b"cancel":
                await context.abort(grpc.StatusCode.CANCELLED, "cancelled by the server")
            arrived.set()
            await asyncio.Event().wait()

        async with serving(tmp_path / "net", answer) as (client, address):
            target = client, address, FederationSettings(), "/a.Service/Answer"
            with pytest.raises(grpc.aio.AioRpcError) as error:
                await channels.call_once(*target, b"cancel", 60)
            assert error.value.code() == grpc.StatusCode.CANCELLED
            call = asyncio.create_task(channels.call_once(*target, b"wait", 60))
            await arrived.wait()
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call

    run(main)


def test_tcp_has_at_least_twenty_seconds_to_bridge_an_outage():
    options = [dict(channel_options(FederationSettings(keepalive=each))) for each in (5, 25)]
    assert [each["grpc.keepalive_timeout_ms"] for each in options] == [20_000, 25_000]
