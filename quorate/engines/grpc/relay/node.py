"""A rank of a program in a federation, whose messages the server relays.

Its calls work like those of a rank on real processes (`engines/processes/node.py`). `communication.py` has its messages
and collectives.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any

from quorate.core.errors import QuorateError, RunError
from quorate.core.group_node import members, tag_offset
from quorate.core.node import Node
from quorate.core.shared_state import FingerprintFile
from quorate.core.thread_count import initialize_thread_count
from quorate.core.trees import Tree, map_tree
from quorate.engines import Recorder, make_stop_error
from quorate.engines.grpc.relay.communication import RelayCommunication, RelayGroupNode
from quorate.engines.grpc.relay.endpoint import Endpoint
from quorate.engines.grpc.relay.shared_state import broadcast_shared_state
from quorate.engines.processes.coroutines import Work, drive
from quorate.engines.processes.real_rank import RealRank
from quorate.engines.trace import Trace

_CHECK_SECONDS = 1.0  # of waiting, after which a rank looks at its background coroutines


class RelayNode(RealRank, RelayCommunication):
    """This process as one rank; see `Node`.

    Args:
        endpoint: the rank's endpoint for messages.
        recorder: recorder of steps and checkpoints.
        trace: trace of the rank's computation.
        timeout: seconds to wait for a message.
        now: returns wall time in seconds since the run began, excluding downtime between a crash and the resumption.
    """

    supports_point_to_point = True

    def __init__(
        self, endpoint: Endpoint, recorder: Recorder, trace: Trace, timeout: float, now: Callable[[], float]
    ) -> None:
        self.rank, self.size = endpoint.rank, endpoint.size
        super().__init__(recorder, trace)
        self.endpoint, self._timeout, self.now = endpoint, timeout, now
        self._groups: dict[tuple[int, ...], RelayGroupNode] = {}
        self._fingerprints: FingerprintFile | None = None
        self._init_communication(self, range(self.size))

    def among(self, ranks: Sequence[int]) -> Node:
        """Return the cached node for a subgroup of ranks, or this node if the group is all ranks in order."""
        chosen = members(self, ranks)
        if chosen == tuple(range(self.size)):
            return self
        if chosen not in self._groups:
            self._groups[chosen] = RelayGroupNode(self, chosen, tag_offset(chosen, self._groups))
        return self._groups[chosen]

    def pending[T](self, what: str, future: Future[T]) -> Work[T]:
        """Wrap a future as `Work` whose wait raises on a timeout or if a background coroutine fails."""

        def block() -> None:
            """Wait for the future; raise if it times out or a background coroutine fails."""
            with self._waiting():
                until = time.monotonic() + self._timeout
                while not _wait_briefly(future):
                    if self._coroutines.error is not None:
                        raise RunError(f"rank {self.rank}: a background coroutine failed: {self._coroutines.error}")
                    if time.monotonic() > until:
                        raise RunError(
                            f"rank {self.rank}, step {self._step + 1}: {what} took more than {self._timeout:g} seconds",
                            "a larger `answer` in [federation], if the other rank needs more time",
                        )

        return Work(future.result, block)

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        """Run deferred computations, then let this rank's other coroutines run while this one waits."""
        self._coroutines.run_deferred()
        with self._coroutines.release_lock():
            yield

    def restore(self, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Load the checkpoint and broadcast its shared state; return the step and copies of both states."""
        is_shared = bool(shared)
        self._step, shared, own = self._recorder.restore(self.rank, shared, own)
        if self._step and is_shared:
            shared = drive(broadcast_shared_state(self, shared))
            if self._fingerprints is not None:
                self._fingerprints.check(self._step, shared)
        shared, own = (map_tree(lambda tensor: tensor.clone(), tree) for tree in (shared, own))
        return self._step, shared, own

    def commit(
        self, step: int, loss: float, shared: Tree, own: Tree, metrics: Mapping[str, float] | None = None
    ) -> None:
        """Commit a step; at a checkpoint, first store the fingerprint of the shared state if it is checked."""
        if self._fingerprints is not None and self.should_checkpoint(step):
            self._fingerprints.add(step, shared)
        super().commit(step, loss, shared, own, metrics)

    def run[T](self, program: Coroutine[Any, Any, T]) -> T:
        """Run this rank's program to completion.

        Raises:
            RunError: naming the rank and the step, if it fails.
        """
        try:
            result = drive(program)
        except RunError:
            raise
        except QuorateError as error:
            raise make_stop_error(self.rank, self._step + 1, error) from error
        self.trace.end(self.rank, self.now())
        return result


def in_thread[T](function: Callable[[], T]) -> Future[T]:
    """Run a function in a thread of its own, with one torch thread; the process does not wait for it at its end."""
    result: Future[T] = Future()

    def run() -> None:
        """Call the function with one torch thread, and set its result or exception on the future."""
        initialize_thread_count(1)
        try:
            result.set_result(function())
        except BaseException as error:
            result.set_exception(error)

    threading.Thread(target=run, name="program", daemon=True).start()
    return result


def _wait_briefly(future: Future[Any]) -> bool:
    """Wait up to `_CHECK_SECONDS` for a future, and return whether it is done."""
    try:
        future.exception(_CHECK_SECONDS)
    except TimeoutError:
        return False
    return True
