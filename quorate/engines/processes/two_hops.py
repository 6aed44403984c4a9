"""Scatters messages, combines them and gathers the results, on a thread of its own.

The second hop must begin while the worker computes, so it has no place in the order of the worker's other collectives.
It therefore has connections of its own.
"""

from __future__ import annotations

import atexit
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from queue import SimpleQueue

import torch

from quorate.core.messages import Message, size_in_bytes
from quorate.core.thread_count import initialize_thread_count
from quorate.engines.processes.packing import concatenate_bytes, split
from quorate.engines.processes.socket_mesh import SocketMesh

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
        mesh: Its connections, which are yet to be made.
    """

    def __init__(self, rank: int, mesh: SocketMesh) -> None:
        self._rank = rank
        self.mesh = mesh
        self._is_used = False
        self._connection: Future[Exception | None] = Future()
        self._calls: SimpleQueue[tuple[Call, Callable[[], None]] | None] = SimpleQueue()
        self._thread = threading.Thread(
            target=self._serve, args=(torch.get_num_threads(),), name="quorate-two-hops", daemon=True
        )
        self._thread.start()
        atexit.register(self.close)  # a thread that is in torch's code when the process ends would abort it

    def start(
        self,
        parts: Sequence[Message],
        combine: Callable[[list[Message]], Message],
        like: Sequence[Message],
        wait: Callable[[], None] | None = None,
        ranks: Sequence[int] | None = None,
    ) -> Call:
        """Begin a call; `quorate.exchange.collectives.common.two_hops` describes the arguments.

        Args:
            ranks: The workers that make it, if not all do. The lists have an entry for each of them.
        """
        members = range(len(parts)) if ranks is None else ranks
        call = Call()

        def run() -> None:
            if wait is not None:
                wait()
            result = combine(self._swap(parts, [parts[members.index(self._rank)]] * len(parts), members))
            call.set_result(self._swap([result] * len(parts), like, members))

        self._calls.put((call, run))
        self._is_used = True
        return call

    def gather_errors(self) -> list[str]:
        """Wait until all workers have tried to connect, and return why any have failed; all must call this once."""
        error = self._connection.result()
        return self.mesh.gather_errors("" if error is None else str(error) or type(error).__name__)

    def _serve(self, threads: int) -> None:
        initialize_thread_count(threads)
        error = self._attempt(self.mesh.connect)
        self._connection.set_result(error)
        while (item := self._calls.get()) is not None:
            call, run = item
            # After an error, the workers' messages would no longer match.
            error = error or self._attempt(run)
            if error is not None:
                call.set_exception(error)
            del item, call, run  # and the messages' memory
        self.mesh.close()

    def _attempt(self, function: Callable[[], None]) -> Exception | None:
        """Call a function, and return its error, which the other workers then notice at once."""
        try:
            function()
        except Exception as error:
            self.mesh.abort()
            return RuntimeError(str(error)) if isinstance(error, OSError) else error  # the type of gloo's errors
        return None

    def _swap(self, messages: Sequence[Message], like: Sequence[Message], ranks: Sequence[int]) -> list[Message]:
        """Send one message to each worker, and return each worker's message to this one."""
        unique = {id(each): each for each in messages}  # the second hop has one message for all
        packed = {key: concatenate_bytes(each, _HOST) for key, each in unique.items()}
        received = [torch.empty(size_in_bytes(each), dtype=torch.uint8, device=_HOST) for each in like]
        leaving = [memoryview(b"")] * len(self.mesh.arrivals)
        coming = list(leaving)
        for rank, message, buffer in zip(ranks, messages, received, strict=True):
            leaving[rank] = packed[id(message)].numpy().data
            coming[rank] = buffer.numpy().data
        self.mesh.swap(leaving, coming)
        own = ranks.index(self._rank)
        return [messages[at] if at == own else tuple(split(part, like[at])) for at, part in enumerate(received)]

    def abort(self) -> None:
        """Make all unfinished calls fail; any thread may call this."""
        self.mesh.abort()

    def close(self) -> None:
        """End the thread after its last call, and close the connections."""
        atexit.unregister(self.close)
        self._calls.put(None)
        if self._is_used:
            self._thread.join(_CLOSE_TIMEOUT)
        if self._thread.is_alive():
            self.mesh.abort()
            self._thread.join(_CLOSE_TIMEOUT)
