"""Scatters messages, combines them and gathers the results, on a thread of its own.

The second hop must begin while the worker computes, so it has no place in the order of the worker's other collectives.
It therefore has its own gloo group. An all-to-all also needs half the packets of point-to-point messages, which counts
on slow links.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any

import torch
import torch.distributed as dist

from quorate.core._thread_count import initialize_thread_count
from quorate.core.messages import Message, size_in_bytes
from quorate.engines.processes.packing import concatenate_bytes, split

_HOST = torch.device("cpu")
_CLOSE_TIMEOUT = 10.0  # seconds


class Call(Future[list[Message]]):
    """The future of both hops, with the interface of torch's work handles."""

    def wait(self) -> None:
        """Block until the call is complete, and raise its error."""
        self.result()


class TwoHops:
    """Runs one worker's calls in order.

    Args:
        get_backend: Returns the gloo group, when it is connected.
        close_backend: Destroys it.
    """

    def __init__(self, rank: int, get_backend: Callable[[], Any], close_backend: Callable[[], None]) -> None:
        self._rank = rank
        self._get_backend = get_backend
        self._close_backend = close_backend
        self._calls: SimpleQueue[tuple[Call, Callable[[], list[Message]]] | None] = SimpleQueue()
        self._thread = threading.Thread(
            target=self._serve, args=(torch.get_num_threads(),), name="quorate-two-hops", daemon=True
        )
        self._thread.start()

    def start(
        self, parts: Sequence[Message], combine: Callable[[list[Message]], Message], like: Sequence[Message]
    ) -> Call:
        """Begin a call; `quorate.exchange.collectives._two_hops` describes the arguments."""

        def run() -> list[Message]:
            result = combine(self._swap(parts, [parts[self._rank]] * len(parts)))
            return self._swap([result] * len(parts), like)

        call = Call()
        self._calls.put((call, run))
        return call

    def _serve(self, threads: int) -> None:
        initialize_thread_count(threads)
        error: Exception | None = None
        while (item := self._calls.get()) is not None:
            call, run = item
            try:
                if error is None:  # after one, the workers' messages would no longer match
                    call.set_result(run())
            except Exception as raised:
                error = raised
            if error is not None:
                call.set_exception(error)
            del item, call, run  # and the messages' memory

    def _swap(self, messages: Sequence[Message], like: Sequence[Message]) -> list[Message]:
        """Send one message to each worker, and return each worker's message to this one."""
        own = self._rank
        leaving = [0 if rank == own else size_in_bytes(each) for rank, each in enumerate(messages)]
        coming = [0 if rank == own else size_in_bytes(each) for rank, each in enumerate(like)]
        sent = concatenate_bytes(
            [each for rank, message in enumerate(messages) if rank != own for each in message], _HOST
        )
        received = torch.empty(sum(coming), dtype=torch.uint8, device=_HOST)
        self._get_backend().alltoall_base(received, sent, coming, leaving, dist.AllToAllOptions()).wait()
        parts = enumerate(received.split(coming))
        return [messages[rank] if rank == own else tuple(split(part, like[rank])) for rank, part in parts]

    def close(self) -> None:
        """End the thread after its last call, and close the connections."""
        self._calls.put(None)
        self._thread.join(_CLOSE_TIMEOUT)  # a thread that returns from gloo while Python ends would abort the process
        self._close_backend()
