"""A peer of `large_rounds.py`: bytes go to two processes and back through gRPC with TLS, and nothing else happens."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import grpc

from benchmarks.support.paths import python_command
from quorate.core.memory import keep_freed_memory

_MESSAGE = bytes(1 << 20)


async def run_client(folder: Path, port: int, messages: int, rounds: int) -> None:
    """Receive so many messages, and send as many back."""
    credentials = grpc.ssl_channel_credentials((folder / "ca").read_bytes())
    async with grpc.aio.secure_channel(f"127.0.0.1:{port}", credentials, [("grpc.enable_http_proxy", 0)]) as channel:
        call = channel.stream_stream("/bare/rounds")()
        for _ in range(rounds):
            for _ in range(messages):
                await call.read()
            for _ in range(messages):
                await call.write(_MESSAGE)
        await call.read()


async def _serve(folder: Path, messages: int, rounds: int) -> list[float]:
    from quorate.network.identity.credentials import ServerIdentity

    barrier, stamps = asyncio.Barrier(2), list[float]()

    async def exchange(_: object, context: Any) -> None:
        await barrier.wait()
        for _ in range(rounds):
            for _ in range(messages):
                await context.write(_MESSAGE)
            for _ in range(messages):
                await context.read()
            if await barrier.wait() == 0:
                stamps.append(time.perf_counter())

    identity = ServerIdentity.load(folder / "identities")
    (folder / "ca").write_bytes(identity.ca)
    handler = grpc.method_handlers_generic_handler("bare", {"rounds": grpc.stream_stream_rpc_method_handler(exchange)})
    server = grpc.aio.server(handlers=[handler])
    port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(identity.key, identity.cert)]))
    await server.start()
    command = [*python_command(__file__), *map(str, (folder, port, messages, rounds))]
    await asyncio.gather(*(asyncio.to_thread(subprocess.run, command, check=True) for _ in range(2)))
    await server.stop(None)
    return [b - a for a, b in pairwise(stamps)]


def time_grpc_rounds(count: int, rounds: int) -> list[float]:
    """Return the seconds of each round but the first, in which each client receives and sends so many bytes."""
    from benchmarks.federations.federation import identities

    keep_freed_memory()
    with tempfile.TemporaryDirectory() as name:
        identities(Path(name), 2)
        return asyncio.run(_serve(Path(name), round(count / len(_MESSAGE)), rounds))


if __name__ == "__main__":
    keep_freed_memory()
    asyncio.run(run_client(Path(sys.argv[1]), *map(int, sys.argv[2:])))
