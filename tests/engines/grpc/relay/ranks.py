"""Ranks whose messages pass from one to another within a process, without a network."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch

from quorate.core.errors import RunError
from quorate.engines import NullRecorder, Recorder
from quorate.engines.grpc.relay.endpoint import Endpoint
from quorate.engines.grpc.relay.node import RelayNode
from quorate.engines.trace import Trace

CHUNK = 1 << 12
Program = Callable[[Any], Coroutine[Any, Any, Any]]


def endpoints(size: int, chunk: int = CHUNK, **settings: Any) -> list[Endpoint]:
    """Return the endpoints of all ranks; call it on an event loop."""
    loop, made = asyncio.get_running_loop(), list[Endpoint]()

    def transmit(dst: int, header: Any, content: bytes) -> None:
        loop.call_soon(lambda: made[dst].handle_frame(header, content))

    made += [Endpoint(rank, size, transmit, chunk, **settings) for rank in range(size)]
    return made


def run(program: Program, size: int, recorder: Recorder | None = None, chunk: int = CHUNK) -> list[Any]:
    """Run a program on ranks that are threads of this process; return what each returns, or raise an error.

    Args:
        program: is called in each rank's thread. Ranks may share no model, whose parameters training replaces, and
            build none, which takes torch's global generator.
    """

    async def main() -> list[Any]:
        loop, recording = asyncio.get_running_loop(), recorder or NullRecorder()
        made = endpoints(size, chunk)
        nodes = [RelayNode(endpoint, recording, Trace(size), 20.0, time.monotonic) for endpoint in made]
        with ThreadPoolExecutor(size, initializer=torch.set_num_threads, initargs=(1,)) as pool:
            running = [loop.run_in_executor(pool, lambda node=node: node.run(program(node))) for node in nodes]
            try:
                return await asyncio.gather(*running)
            except RunError as error:
                for endpoint in made:
                    endpoint.fail(error)
                raise

    return asyncio.run(main())
