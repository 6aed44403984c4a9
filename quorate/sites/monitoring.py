"""HTTP endpoints for monitoring: Prometheus metrics, and a health check.

`/metrics` is for Prometheus; `/health` answers 200, or 503 with a reason. Both expose numbers and the names of sites
and training runs. They need no password, so they listen on this machine only, unless a host is given.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from prometheus_client.metrics_core import GaugeMetricFamily
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from quorate.core.errors import RunError
from quorate.federated.round_log import read_rounds
from quorate.network import background
from quorate.network.addresses import format_address, parse_address
from quorate.network.allowed_hosts import AllowedHosts, parse_names
from quorate.network.http_app import check_requests, create_app
from quorate.network.http_limits import Limits, Listener
from quorate.network.http_refusal import Refused
from quorate.network.http_server import serve_in_background
from quorate.network.identity import x509
from quorate.network.identity.credentials import ClientIdentity
from quorate.runs.federation.handshake import Log
from quorate.sites.home.site import Site
from quorate.sites.pages.followed import Followed
from quorate.sites.queue.entries import Queue

_LOCAL = "127.0.0.1"
_CONNECTIONS = 16
_SECONDS = 10.0  # for a request


@dataclass(frozen=True)
class Metric:
    """A Prometheus gauge, with at most one label.

    Args:
        name: the metric's name, without the prefix `quorate_`.
        about: the metric's help text.
        label: the name of its label; "": it has none.
        values: the metric's value for each value of the label.
    """

    name: str
    about: str
    label: str
    values: Mapping[str, float]


@dataclass(frozen=True)
class Watched:
    """The callbacks that supply the metrics and the health of a server or site.

    Args:
        metrics: function that yields the current metrics.
        problem: function that returns the reason for being unhealthy, or "". `/health` adds the failures of background
            tasks.
    """

    metrics: Callable[[], Iterator[Metric]]
    problem: Callable[[], str] = lambda: ""


class _RunningTotal:
    """A running total over the lines of a growing JSON lines file; each line is read once."""

    def __init__(self, path: Path, value: Callable[[dict[str, Any]], int]) -> None:
        """Follow a growing JSON lines file, to sum `value(line)` over its lines."""
        self._total, self._value = 0, value
        self._file = Followed(path, 1, self._add)

    def _add(self, line: dict[str, Any]) -> None:
        """Add the value extracted from one parsed JSON line to the total."""
        self._total += self._value(line)

    def __call__(self) -> int:
        """Read the lines appended to the file since the last call, and return the updated total."""
        self._file.lines()
        return self._total


def _problem_counter(folder: Path) -> _RunningTotal:
    """Return a running count of the events in a folder's `events.jsonl` that needed attention."""
    return _RunningTotal(folder / "events.jsonl", lambda line: int(bool(line.get("problem"))))


def watch_queue(queue: Queue) -> Watched:
    """Return the monitoring metrics of a server that runs a queue."""
    problems = _problem_counter(queue.folder)

    def metrics() -> Iterator[Metric]:
        """Yield Prometheus metrics on the queue's training runs, sites, certificates, rounds and problems."""
        entries, sites = queue.entries(), queue.sites()
        states = Counter[str](each.state for each in entries)
        yield Metric("trainings", "Training runs in the queue, by state.", "state", states)
        connected = {str(each["name"]): float(each["state"] == "connected") for each in sites}
        yield Metric("site_connected", "Whether a site is connected.", "site", connected)
        ends = {str(each["name"]): datetime.fromisoformat(each["expires"]).timestamp() for each in sites}
        yield Metric("certificate_ends_seconds", "When a site's certificate expires, as Unix time.", "site", ends)
        running = [each.name for each in entries if each.state == "running"]
        rounds = {name: len(read_rounds(queue.run(name))) for name in running}
        yield Metric("rounds", "Rounds that a running training run has completed.", "training", rounds)
        yield Metric("problems", "Events that needed attention, since the beginning.", "", {"": problems()})

    return Watched(metrics)


def watch_site(site: Site, identity: ClientIdentity, is_connected: Callable[[], bool]) -> Watched:
    """Return the monitoring metrics and health check of a site that stays connected."""
    problems, sent = (
        _problem_counter(site.home),
        _RunningTotal(site.home / "sent.jsonl", lambda line: int(line.get("bytes", 0))),
    )

    def metrics() -> Iterator[Metric]:
        """Yield Prometheus metrics on the site's connection, runs, bytes, epsilon, certificate and problems."""
        states, spent = Counter[str](each.state for each in site.trainings()), site.spent_epsilon()
        yield Metric(
            "connected", "Whether the last attempt to reach the server succeeded.", "", {"": float(is_connected())}
        )
        yield Metric("trainings", "Training runs at this site, by state.", "state", states)
        yield Metric("sent_bytes", "Bytes of all replies that have left this site.", "", {"": sent()})
        epsilons = {"all": spent.total, "365 days": spent.year}
        yield Metric(
            "epsilon", "The epsilon that this site has spent, according to its own privacy account.", "period", epsilons
        )
        ends = x509.expires(identity.cert).timestamp()
        yield Metric("certificate_ends_seconds", "When this site's certificate expires, as Unix time.", "", {"": ends})
        yield Metric("problems", "Events that needed attention, since the beginning.", "", {"": problems()})

    return Watched(metrics, lambda: "" if is_connected() else "the server can't be reached")


class _Collector:
    """Adapts the metrics to the collector interface of `prometheus_client`."""

    def __init__(self, watched: Watched) -> None:
        """Adapt the watched metrics to the collector interface of `prometheus_client`."""
        self._watched = watched

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield the metrics as they are now."""
        for each in self._watched.metrics():
            family = GaugeMetricFamily(f"quorate_{each.name}", each.about, labels=[each.label] if each.label else [])
            for label, value in each.values.items():
                family.add_metric([label] if each.label else [], value)
            yield family


def _metrics(watched: Watched, request: Request) -> Response:
    """Return the metrics in the format of Prometheus."""
    registry = CollectorRegistry()
    registry.register(_Collector(watched))
    return Response(generate_latest(registry), media_type=CONTENT_TYPE_LATEST)


def _health(watched: Watched, request: Request) -> Response:
    """Return status 200, or 503 with the reason."""
    problem = "; ".join(filter(None, (background.failures(), watched.problem())))
    status = HTTPStatus.SERVICE_UNAVAILABLE if problem else HTTPStatus.OK
    return Response(json.dumps({"ok": not problem, "problem": problem}), status, media_type="application/json")


def _check_sender(hosts: AllowedHosts, request: Request) -> None:
    """Refuse a request whose `Host` or `Origin` header is not allowed."""
    hosts.require_host(request.headers)
    hosts.require_origin(request.headers)


def _refuse(request: Request, refused: Refused) -> Response:
    """Return a refusal's problem and hint as plain text."""
    hint = "" if refused.hint is None else f"; {refused.hint}"
    return PlainTextResponse(f"{refused.problem}{hint}\n", refused.status, refused.headers)


@contextmanager
def serve_monitoring(address: str, watched: Watched, log: Log, allowed_hosts: Sequence[str] = ()) -> Iterator[str]:
    """Serve `/metrics` and `/health` at `address` while the context is open, and yield the base URL.

    Args:
        address: PORT, for this machine only, or HOST:PORT; port 0 takes a free one.
        allowed_hosts: Additional host names under which the server is reached, as NAME or NAME:PORT.

    Raises:
        QuorateError: if the address is invalid, or can't be listened on.
    """
    host, port = parse_address(f"{_LOCAL}:{address}" if address.isdigit() else address, min_port=0)
    named = parse_names(allowed_hosts)
    try:
        listener = Listener(host, port, Limits(_CONNECTIONS, _SECONDS))
    except OSError as error:
        raise RunError(f"can't listen at {address} for metrics: {error.strerror}", "--metrics 9100") from error
    hosts = AllowedHosts.for_programs(host, listener.ip, named)
    routes = [Route("/metrics", partial(_metrics, watched)), Route("/health", partial(_health, watched))]
    app = check_requests(create_app(routes, _refuse), partial(_check_sender, hosts), _refuse)
    at = f"http://{format_address(host, listener.port)}"
    log(f"for monitoring: {at}/metrics and {at}/health")
    with serve_in_background(app, listener, {"Connection": "close"}):
        yield at
