"""The base class of ranks that run in real time, independent of how their messages are transported."""

from __future__ import annotations

import time
from collections.abc import Callable, Coroutine, Mapping
from secrets import randbits
from typing import Any

import torch

from quorate.core.device_time import finish
from quorate.core.errors import QuorateError, RunError
from quorate.core.pipeline_pass import PipelinePass
from quorate.core.prng import Rand
from quorate.core.trees import Tree
from quorate.engines import Recorder, make_stop_error
from quorate.engines.processes.coroutines import CoroutineThreads, Work
from quorate.engines.trace import Trace


class RealRank:
    """Computes in this process, and commits to a recorder; `Node` documents these methods."""

    rank: int
    now: Callable[[], float]
    device = torch.device("cpu")

    def __init__(self, recorder: Recorder, trace: Trace) -> None:
        """Set up a rank that runs in real time, at step 0, with its recorder, trace and coroutine threads."""
        self._recorder, self.trace = recorder, trace
        self._coroutines, self._step = CoroutineThreads(), 0

    def secret(self) -> Rand:
        """Return a new random generator seeded from the operating system, which no other rank can reproduce."""
        return Rand(randbits(63))

    def compute[T](self, function: Callable[..., T], *args: Any, samples: float = 0, donate: bool = False) -> Work[T]:
        """Defer a function until its result is awaited, or until the program waits for anything else."""

        def run_and_trace() -> T:
            """Call the function, and record its time and samples in the trace."""
            start = self.now()
            try:
                result = function(*args)
            except RunError:
                raise
            except QuorateError as error:
                raise make_stop_error(self.rank, self._step + 1, error) from error
            # The wait serves the trace alone. While a GPU updates a state in place, the host prepares the next batch;
            # the rest of that time counts for the next computation.
            if not donate and not getattr(function, "waits_for_device", False):
                finish(self.device)
            end = self.now()
            self.trace.busy(self.rank, "computing", start, end)
            if isinstance(function, PipelinePass):
                self.trace.record_pass(self.rank, function, start, end)
            self.trace.record_samples(self.rank, samples)
            return result

        return self._coroutines.defer(run_and_trace)

    def spawn[T](self, program: Coroutine[Any, Any, T]) -> Work[T]:
        """Run a coroutine to its first await now; the rest runs when the returned `Work` is awaited."""
        return self._coroutines.spawn(program)

    def background[T](self, program: Coroutine[Any, Any, T]) -> Work[T]:
        """Start a coroutine in its own thread, and return a `Work` for its result."""
        return self._coroutines.start(program)

    def sleep(self, seconds: float) -> Work[None]:
        """Return a `Work` that completes `seconds` from now; other coroutines run while it is awaited."""
        until = time.monotonic() + seconds

        def block() -> None:
            """Run the deferred computations, then sleep until the deadline with the worker's lock released."""
            self._coroutines.run_deferred()
            with self._coroutines.release_lock():
                time.sleep(max(0.0, until - time.monotonic()))

        return Work(lambda: None, block)

    def should_checkpoint(self, step: int) -> bool:
        return self._recorder.should_checkpoint(step)

    def evaluates(self, step: int) -> bool:
        """Return whether the model is evaluated at this step."""
        return self._recorder.evaluates(step)

    def commit(
        self, step: int, loss: float, shared: Tree, own: Tree, metrics: Mapping[str, float] | None = None
    ) -> None:
        """Mark a step as finished in the trace, and pass its loss, states and metrics to the recorder."""
        self._step = step
        self.trace.end(self.rank, self.now())
        self._recorder.commit(self.rank, step, self.now(), loss, shared, own, metrics)
