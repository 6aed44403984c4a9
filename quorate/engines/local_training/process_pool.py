"""A pool of processes that share the local training of a cohort with this process.

They start in the background, and get chunks when they are ready. If one fails, is killed or hangs, its chunks are
trained here again. Run as a module, this file is the program of such a process: it trains chunks for the process that
started it until that one closes the connection.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import subprocess
import sys
import time
import weakref
from collections import deque
from collections.abc import Sequence
from typing import Any, Protocol

import torch

from quorate.engines.local_training.shared_memory import SharedMessage, receive, send
from quorate.federated.local import LocalWork
from quorate.tasks import Data

_TIMEOUT = 600.0  # seconds without a message after which a process is taken to hang
_GRACE = 5.0  # seconds that a process has to end after SIGTERM


class ChunkTrainer(Protocol):
    """An object that trains a chunk of clients, in any process: `CompiledModel` or `OneByOne`."""

    @property
    def data(self) -> Data:
        """The training data."""

    def train(self, works: Sequence[LocalWork]) -> Any:
        """Train a chunk of clients, and return a picklable result that is not a `str`."""


class PoolWorker:
    """One process of the pool.

    Args:
        setup: message with the `ChunkTrainer` and the number of torch threads.

    Raises:
        OSError: if it can't be started.
    """

    def __init__(self, setup: SharedMessage) -> None:
        """Start a worker process, and send it the setup message over a socket pair."""
        self._connection, other = socket.socketpair()
        command = [sys.executable, "-m", "quorate.engines.local_training.process_pool", str(other.fileno())]
        with other:
            self._process = subprocess.Popen(
                command,
                pass_fds=[other.fileno()],
                env=os.environ | {"PYTHONPATH": os.pathsep.join(path or os.getcwd() for path in sys.path)},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
        self.end = weakref.finalize(self, _terminate_process, self._connection, self._process)
        self.ready = False
        self.chunks: deque[int] = deque()
        """The numbers of the chunks that it has received and not returned."""
        self._last_message = time.monotonic()
        try:
            setup.send(self._connection)
        except BaseException:
            self.end()
            raise

    @property
    def pid(self) -> int:
        """The worker's process ID."""
        return self._process.pid

    def fileno(self) -> int:
        """Return the file descriptor that becomes readable when the worker sends a message."""
        return self._connection.fileno()

    def send(self, number: int, works: Sequence[LocalWork]) -> None:
        """Send the worker a numbered chunk of clients to train."""
        if not self.chunks:
            self._last_message = time.monotonic()
        send(self._connection, list(works))
        self.chunks.append(number)

    def receive(self) -> tuple[int, Any] | None:
        """Return the number and result of the worker's next finished chunk; None for its initial "ready" message.

        Raises:
            EOFError: if it has ended.
            RuntimeError: if it has failed.
        """
        message = receive(self._connection)
        self._last_message = time.monotonic()
        if not self.ready:
            self.ready = True
            return None
        if isinstance(message, str):
            raise RuntimeError(message)
        return self.chunks.popleft(), message

    @property
    def hangs(self) -> bool:
        """Whether the worker has outstanding chunks, and has been silent for longer than the timeout."""
        return bool(self.chunks) and time.monotonic() - self._last_message > _TIMEOUT


class ProcessPool:
    """Distributes chunks of clients between this process and worker processes.

    Args:
        count: number of processes, this one included.
    """

    def __init__(self, model: ChunkTrainer, count: int) -> None:
        """Start `count - 1` worker processes that share the model and data; note a failure in `lost`."""
        self.model, self.lost = model, list[str]()
        self.workers: list[PoolWorker] = []
        try:
            with SharedMessage((model, torch.get_num_threads())) as setup:
                for _ in range(count - 1):
                    self.workers.append(PoolWorker(setup))
                setup.share([each for each in model.data._list_tensors() if isinstance(each, torch.Tensor)])
        except Exception as error:  # a loss that can't be pickled, or no memory: this process continues alone
            self.lost.append(f"no further process could be started: {(str(error) or type(error).__name__)[:200]}")

    @property
    def ready(self) -> int:
        """Number of processes that are ready for chunks, this one included."""
        starting = [worker for worker in self.workers if not worker.ready]
        self._receive(starting, 0.0, {})
        return 1 + sum(worker.ready for worker in self.workers)

    def wait(self, seconds: float) -> bool:
        """Wait until all processes are ready; return whether they are."""
        until = time.monotonic() + seconds
        while (starting := [each for each in self.workers if not each.ready]) and time.monotonic() < until:
            self._receive(starting, until - time.monotonic(), {})
        return bool(self.workers) and not starting

    def train(self, chunks: Sequence[Sequence[LocalWork]]) -> list[Any]:
        """Train chunks, the largest first, each on the next free process."""
        samples = [sum(work.samples for work in chunk) for chunk in chunks]
        queue = deque(sorted(range(len(chunks)), key=lambda number: -samples[number]))
        results: dict[int, Any] = {}
        try:
            self._drain_queue(chunks, queue, results)
        except BaseException:
            self.close()  # so that no result arrives later
            raise
        return [results[number] for number in range(len(chunks))]

    def _drain_queue(self, chunks: Sequence[Sequence[LocalWork]], queue: deque[int], results: dict[int, Any]) -> None:
        """Hand out and train the queued chunks until all have a result, requeueing those of lost workers."""
        while len(results) < len(chunks):
            ready = [worker for worker in self.workers if worker.ready]
            for worker in ready:
                self._assign_chunks(worker, queue, chunks, len(ready) + 1)
            if queue:
                number = queue.popleft()
                results[number] = self.model.train(chunks[number])
            self._receive(self.workers, 0.0 if queue else 1.0, results)
            for worker in self.workers:
                if worker.hangs:
                    self._drop_worker(worker, f"it sent nothing for {_TIMEOUT:g} s")
            sent = {number for worker in self.workers for number in worker.chunks}
            queue.extend(number for number in range(len(chunks)) if not {number} & (sent | results.keys() | set(queue)))

    def _assign_chunks(
        self, worker: PoolWorker, queue: deque[int], chunks: Sequence[Sequence[LocalWork]], processes: int
    ) -> None:
        """Send an idle worker a chunk, and a second one to keep it busy if enough chunks are queued."""
        while queue and (not worker.chunks or (len(worker.chunks) < 2 and len(queue) > processes)):
            try:
                worker.send(queue[0], chunks[queue[0]])
            except Exception as error:
                self._drop_worker(worker, str(error) or type(error).__name__)
                return
            queue.popleft()

    def _receive(self, workers: Sequence[PoolWorker], seconds: float, results: dict[int, Any]) -> None:
        """Wait up to `seconds` for worker messages and store their results; return at once if none is expected."""
        expected = [worker for worker in workers if worker.chunks or not worker.ready]
        for worker in select.select(expected, [], [], seconds)[0] if expected else []:
            try:
                received = worker.receive()
                if received is not None:
                    results[received[0]] = received[1]
            except Exception as error:  # it has ended, or failed: its chunks are trained here
                self._drop_worker(worker, str(error) or type(error).__name__)

    def _drop_worker(self, worker: PoolWorker, why: str) -> None:
        """Terminate a failed worker, remove it from the pool, and record the reason in `lost`."""
        self.lost.append(f"process {worker.pid}: {why[:200]}; its work was repeated")
        self.workers = [each for each in self.workers if each is not worker]
        worker.chunks.clear()
        worker.end()

    def close(self) -> None:
        """Terminate the worker processes."""
        for worker in self.workers:
            worker.end()
        self.workers = []


def _terminate_process(connection: socket.socket, process: subprocess.Popen[bytes]) -> None:
    """Close a worker's connection and wait for it to exit, escalating to SIGTERM and then SIGKILL."""
    connection.close()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(0.2)
        return
    process.terminate()
    try:
        process.wait(_GRACE)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def serve(connection: socket.socket) -> None:
    """Send "ready", then train each chunk that is received, and send its result, or the error as text."""
    model, threads = receive(connection)
    torch.set_num_threads(threads)
    send(connection, "ready")
    while True:
        works = receive(connection)
        try:
            result: object = model.train(works)
        except Exception as error:  # whatever it is, the other process meets it as well, and reports it
            result = f"{type(error).__name__}: {error}"
        send(connection, result)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the whole group; the parent stops this process
    with contextlib.suppress(EOFError, OSError):
        serve(socket.socket(fileno=int(sys.argv[1])))
