"""The limits on connections, and the end of a server."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPResponse
from types import SimpleNamespace

import pytest
from starlette.responses import FileResponse, Response, StreamingResponse
from starlette.routing import Route

from quorate.network import http_limits
from quorate.network.http_app import read_body
from quorate.network.http_limits import Limits
from quorate.network.identity import provisioning
from tests.commands import until
from tests.network.http_requests import ask, connect, serve

GET = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"


@pytest.fixture
def set_clock(monkeypatch):
    """Stop the clock of the deadlines, and return a function that sets it, and waits until they were checked."""
    clock = SimpleNamespace(now=0.0, checks=0)
    end_overdue = http_limits.Listener.end_overdue_connections

    def counted(listener):
        end_overdue(listener)
        if not listener.has_closed.is_set():  # the server of the test before may still be ending
            clock.checks += 1

    def set_to(seconds):
        # Two checks before, so that the server has read what was sent, and two after.
        for now in (clock.now, seconds):
            clock.now, clock.checks = now, 0
            until(lambda: clock.checks >= 2)

    monkeypatch.setattr(http_limits, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(http_limits.Listener, "end_overdue_connections", counted)
    return set_to


def test_connections_above_the_limit_receive_the_refusal():
    with serve([], Limits(1, seconds=60, refusal=b"busy")) as url, connect(url), connect(url) as second:
        assert second.recv(9) == b"busy"


@pytest.mark.integration
@pytest.mark.parametrize(("elapsed", "complete"), [(60 + 31, True), (60 + 33, False)])
def test_a_download_is_ended_when_it_is_slower_than_the_limit(tmp_path, monkeypatch, set_clock, elapsed, complete):
    size = 32 << 20  # more than the buffers of the sockets hold
    monkeypatch.setattr(http_limits, "_SLOWEST", 1 << 20)
    with (tmp_path / "file").open("wb") as file:
        file.truncate(size)
    provisioning.init(tmp_path / "net")
    tls = tmp_path / "net" / "server.pem", tmp_path / "net" / "server.key"
    routes = [Route("/", lambda request: FileResponse(tmp_path / "file"))]
    with serve(routes, Limits(4, 60), *tls) as url, connect(url) as client, HTTPResponse(client) as response:
        client.sendall(GET)
        response.begin()
        set_clock(elapsed)
        received = sum(map(len, iter(lambda: response.read(1 << 16), b"")))
    assert (received == size) == complete


@pytest.mark.integration
@pytest.mark.parametrize(
    ("whole_request", "elapsed", "is_answered"), [(False, 109, True), (False, 111, False), (True, 61, False)]
)
def test_a_slow_body_has_a_deadline_for_each_part_or_for_all(set_clock, whole_request, elapsed, is_answered):
    async def repeat(request):
        return Response(await read_body(request, 10))

    limits = Limits(4, seconds=60, whole_request=whole_request)
    with serve([Route("/", repeat, methods=["POST"])], limits) as url, connect(url) as client:
        client.sendall(b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n")
        set_clock(50)
        client.sendall(b"a")
        set_clock(elapsed)
        if is_answered:
            client.sendall(b"b")
        assert client.recv(12) == (b"HTTP/1.1 200" if is_answered else b"")


@pytest.mark.integration
def test_a_computation_may_take_any_time_but_the_next_head_may_not(set_clock):
    def parts():
        for seconds in (1000, 2000):
            set_clock(seconds)
            yield "a"

    routes = [Route("/", lambda request: StreamingResponse(parts()))]
    with serve(routes, Limits(4, seconds=60)) as url, connect(url) as client, HTTPResponse(client) as response:
        client.sendall(GET)
        response.begin()
        assert response.read() == b"aa"
        client.sendall(b"GET")
        set_clock(2061)
        assert client.recv(1) == b""


@pytest.mark.integration
def test_all_connections_are_answered_at_once_also_after_the_end_of_the_server():
    count = 50  # more than Starlette's default of 40 threads
    all_there, has_ended = threading.Barrier(count + 1, timeout=20), threading.Event()

    def wait(request):
        all_there.wait()
        return Response(str(has_ended.wait(20)))

    with ThreadPoolExecutor(count) as pool:
        with serve([Route("/", wait)], Limits(count, seconds=60)) as url:
            answers = [pool.submit(ask, url, "GET", "/") for _ in range(count)]
            all_there.wait()
        has_ended.set()
        assert [each.result()[2] for each in answers] == [b"True"] * count
