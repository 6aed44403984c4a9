"""The Prometheus metrics and the health check of a federation whose workers run their own loops."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from operator import attrgetter

from quorate.engines.grpc.control_plane import ClientStatus, Status
from quorate.runs.federation.live_table import _BUSY, _explain_halt, _is_hanging
from quorate.sites.monitoring import Metric, Watched

# Scripts start the workers of a new server once it is healthy, and probes restart one that is not. Kubernetes delays
# the restarts of a container that lasts less long than this, which would make the workers give up.
_START_SECONDS = 600.0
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
    """Return the metrics of a running server. It is unhealthy while its run halts, once it has had time to start."""
    started = time.monotonic()

    def find_problem() -> str:
        status = query()
        assert status.training is not None
        uptime = time.monotonic() - started
        has_had_round = status.training.age is not None and status.training.age < uptime
        is_starting = uptime < _START_SECONDS and not has_had_round and not _is_hanging(status)
        return "" if is_starting else _explain_halt(status)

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
