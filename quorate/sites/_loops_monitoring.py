"""The Prometheus metrics and the health check of a federation whose workers run their own loops."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from operator import attrgetter

from quorate.engines.grpc.control_plane import ClientStatus, Status
from quorate.runs.federation.live_table import _BUSY, _explain_halt, _is_hanging
from quorate.sites.monitoring import Metric, Watched

# A probe that restarts an unhealthy server must leave it time to get workers. Kubernetes delays the restarts of a
# container that lasts less long, which would make the workers give up.
_HALT_SECONDS = 600.0
_MEASURES = {
    "steps": ("training.step", "The steps that are done"),
    "loss": ("training.loss", "The latest loss that a script has logged"),
    "steps_per_second": ("training.steps_per_second", "The present steps in a second"),
    "waiting_share": ("training.waiting_share", "The latest share of the time that is spent on the exchange"),
    "age_seconds": ("training.age", "The time since the last round or report"),
    "bytes_up": ("bytes_up", "The bytes that the server has received"),
    "bytes_down": ("bytes_down", "The bytes that the server has sent"),
}


def watch_loops(query: Callable[[], Status]) -> Watched:
    """Return the metrics of a running server. It is unhealthy if all its workers hang, or after a long halt."""
    started = time.monotonic()

    def find_problem() -> str:
        status = query()
        assert status.training is not None
        halted = time.monotonic() - started
        if status.training.age is not None:
            halted = min(halted, status.training.age)
        return _explain_halt(status) if halted >= _HALT_SECONDS or _is_hanging(status) else ""

    def list_metrics() -> Iterator[Metric]:
        status = query()
        assert status.training is not None
        workers = {each.name: each for each in status.clients if each.training is not None}
        for name, (path, about) in _MEASURES.items():
            yield Metric(name, f"{about}, for the run.", "", _read({"": status}, path))
            yield Metric(f"worker_{name}", f"{about}, for each worker.", "worker", _read(workers, path))
        yield Metric("logged", "The latest means of what the scripts have logged.", "name", status.training.values)
        training = {name: float(each.state in _BUSY) for name, each in workers.items()}
        yield Metric("worker_training", "Whether a worker is connected and makes steps.", "worker", training)
        yield Metric("workers", "The workers that are connected and make steps.", "", {"": sum(training.values())})
        yield Metric("logged_step", "The step of each logged value.", "name", status.training.value_steps)
        yield Metric("seconds_left", "The time until the end, at the present speed.", "", _read({"": status}, "eta"))

    return Watched(list_metrics, find_problem)


def _read(statuses: Mapping[str, Status | ClientStatus], path: str) -> dict[str, float]:
    values = {name: attrgetter(path)(each) for name, each in statuses.items()}
    return {name: each for name, each in values.items() if each is not None}
