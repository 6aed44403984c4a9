"""How requests are read and refused, and that all four servers do it alike."""

from __future__ import annotations

from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest
from markupsafe import Markup
from starlette.responses import Response
from starlette.routing import Route

from quorate.network.http_app import read_body
from quorate.network.http_limits import Limits
from quorate.network.identity import provisioning
from quorate.sites.pages.server import Page, serve_page
from quorate.volunteers import https_server
from tests.network.http_requests import ask, endpoint, exchange, metrics, serve


@contextmanager
def page(folder):
    with serve_page("0", Page(lambda: ("title", Markup("text")), lambda form: ""), lambda text: None) as url:
        yield url, f"/?{urlsplit(url).query}&"


@contextmanager
def volunteers(folder):
    provisioning.init(folder)
    routes = [Route("/a", lambda request: Response("a"))]
    with https_server.listening("127.0.0.1", 0, folder / "server.pem", folder / "server.key", routes) as port:
        yield f"https://127.0.0.1:{port}", "/a?"


@pytest.fixture(scope="module", params=[endpoint, metrics, page, volunteers])
def served(request, tmp_path_factory):
    """The server's URL, and a valid target to which a query can be appended."""
    with request.param(tmp_path_factory.mktemp("served") / "federation") as found:
        yield found


@pytest.mark.integration
def test_head_is_answered_like_get_without_a_body(served):
    url, valid = served
    for target in (valid, "/nothing"):
        status, headers, content = ask(url, "GET", target)
        assert len(content) == int(headers["Content-Length"]) > 0
        assert ask(url, "HEAD", target) == (status, headers, b"")


def test_a_query_does_not_change_the_route(served):
    url, valid = served
    status, headers, content = ask(url, "GET", valid[:-1])
    assert status == 200
    assert ask(url, "GET", f"{valid}x=1") == (status, headers, content)


def test_every_server_refuses_an_invalid_length(served):
    url, valid = served
    assert ask(url, "GET", valid, "Content-Length: -1")[0] == 400
    assert ask(url, "GET", valid, "Content-Length: 0", "Content-Length: 1")[0] == 400


@pytest.mark.parametrize("method", ["PUT", "DELETE", "OPTIONS", "PATCH", "BREW"])
def test_other_methods_are_refused_in_the_format_of_the_server(served, method):
    url, valid = served
    status, headers, content = ask(url, method, valid, "Content-Length: 2", body=b"{}")
    assert (status, headers["Content-Type"]) == (405, ask(url, "GET", "/nothing")[1]["Content-Type"])
    assert headers["Allow"].startswith("GET, HEAD")
    assert f"does not take {method}".encode() in content


def test_a_malformed_request_is_refused_and_not_logged(echo, capsys):
    assert exchange(echo, b"GET /a b HTTP/1.1\r\n\r\n").startswith(b"HTTP/1.1 400")
    assert capsys.readouterr().err == ""


def test_a_head_is_limited_to_64_kib(echo):
    assert ask(echo, "GET", "/", "Cookie: " + "a" * 60_000)[0] == 200
    assert exchange(echo, b"GET / HTTP/1.1\r\nCookie: ".ljust((64 << 10) + 1, b"a")).startswith(b"HTTP/1.1 400")


def test_a_client_does_not_choose_its_address(echo):
    assert ask(echo, "GET", "/", "X-Forwarded-For: 192.0.2.1")[2] == b"127.0.0.1"


def test_an_unexpected_error_is_answered_and_logged(echo, capsys):
    status, _, content = ask(echo, "GET", "/error")
    assert status == 500
    assert b"KeyError: 'missing' (test_http_app.py:" in content
    assert "an HTTP request has failed: KeyError (test_http_app.py:" in capsys.readouterr().err


@pytest.fixture(scope="module")
def echo():
    async def repeat(request):
        return Response(await read_body(request, 10))

    routes = [
        Route("/", lambda request: Response(request.client.host)),
        Route("/error", lambda request: {}["missing"]),
        Route("/echo", repeat, methods=["POST"]),
    ]
    with serve(routes, Limits(32, seconds=20, discarded=32 << 20)) as url:
        yield url


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        (["Content-Length: 10"], 200),
        ([], 411),
        (["Content-Length: +10"], 400),
        (["Content-Length: 10", "Content-Length: 5"], 400),
        (["Content-Length: 11"], 413),
        (["Content-Length: " + "9" * 5000], 400),
        (["Content-Length: 11", "Expect: 100-continue"], 413),
    ],
)
def test_a_body_needs_one_valid_length_within_the_limit(echo, headers, status):
    found, _, content = ask(echo, "POST", "/echo", *headers, body=b"0123456789")
    assert found == status
    assert (content == b"0123456789") == (status == 200)


def test_a_body_in_chunks_has_the_same_limit_and_no_length(echo):
    chunked, five = "Transfer-Encoding: chunked", b"5\r\n01234\r\n"
    assert ask(echo, "POST", "/echo", chunked, body=2 * five + b"0\r\n\r\n")[::2] == (200, b"0123401234")
    assert ask(echo, "POST", "/echo", chunked, body=3 * five)[0] == 413
    assert ask(echo, "POST", "/echo", chunked, "Content-Length: 5", body=five)[0] == 411


def test_a_client_that_sends_its_whole_body_first_still_reads_the_refusal(echo):
    size = 16 << 20  # more than the buffers of the sockets hold
    assert ask(echo, "POST", "/echo", f"Content-Length: {size}", body=bytes(size))[0] == 413


def test_a_connection_is_reused_unless_a_body_was_left_unread(echo):
    last = b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    rest = b" HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n"
    assert exchange(echo, b"POST /echo" + rest % 2 + b"ab" + last).count(b"200 OK") == 2
    assert exchange(echo, b"GET /" + rest % len(last) + last).count(b"200 OK") == 1
