"""How the base handler parses requests and writes responses, and that all four servers inherit it."""

from __future__ import annotations

import json
from contextlib import contextmanager
from http import HTTPStatus
from urllib.parse import urlsplit

import pytest
from markupsafe import Markup

from quorate.network.http_handler import Refused, RequestHandler
from quorate.network.http_server import LimitedServer, serve_in_background
from quorate.network.identity import provisioning
from quorate.sites.pages.server import Page, serve_page
from quorate.volunteers import https_server
from tests.network.http_requests import ask, endpoint, exchange, metrics


@contextmanager
def page(folder):
    with serve_page("0", Page(lambda: ("title", Markup("text")), lambda form: ""), lambda text: None) as url:
        yield url, f"/?{urlsplit(url).query}&", 413


@contextmanager
def volunteers(folder):
    provisioning.init(folder)
    routes = https_server.Routes({"/a": https_server.Answer("text/plain", b"a")}.get, lambda *request: None)
    with https_server.listening("127.0.0.1", 0, folder / "server.pem", folder / "server.key", routes) as port:
        yield f"https://127.0.0.1:{port}", "/a?", 400


@pytest.fixture(scope="module", params=[endpoint, metrics, page, volunteers])
def served(request, tmp_path_factory):
    """The server's URL, a valid target to which a query can be appended, and its status for an invalid length."""
    with request.param(tmp_path_factory.mktemp("served") / "federation") as found:
        yield found


@pytest.mark.integration
def test_head_is_answered_like_get_without_a_body(served):
    url, valid, _ = served
    for target in (valid, "/nothing"):
        status, headers, content = ask(url, "GET", target)
        assert len(content) == int(headers["Content-Length"]) > 0
        assert ask(url, "HEAD", target) == (status, headers, b"")


def test_a_query_does_not_change_the_route(served):
    url, valid, _ = served
    status, headers, content = ask(url, "GET", valid[:-1])
    assert status == 200
    assert ask(url, "GET", f"{valid}x=1") == (status, headers, content)


def test_every_server_refuses_an_invalid_length(served):
    url, valid, status = served
    assert ask(url, "GET", valid, "Content-Length: -1")[0] == status
    assert ask(url, "GET", valid, "Content-Length: 0", "Content-Length: 0")[0] == status


@pytest.mark.parametrize("method", ["PUT", "DELETE", "OPTIONS", "PATCH", "BREW"])
def test_other_methods_are_refused_in_the_format_of_the_server(served, method):
    url, valid, _ = served
    status, headers, content = ask(url, method, valid, "Content-Length: 2", body=b"{}")
    assert (status, headers["Content-Type"]) == (405, ask(url, "GET", "/nothing")[1]["Content-Type"])
    assert headers["Allow"].startswith("GET, HEAD")
    assert f"does not take {method}".encode() in content


def test_a_malformed_request_is_refused_in_the_format_of_the_server():
    with endpoint(None) as (url, _, _):
        head, _, content = exchange(url, b"GET /a b HTTP/1.1\r\n").partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 400")
    assert "Bad request syntax" in json.loads(content)["error"]


def test_an_unexpected_error_is_answered_and_logged(echo, capsys):
    status, _, content = ask(echo, "GET", "/error")
    assert status == 500
    assert b"KeyError: 'missing' (test_http_handler.py:" in content
    assert "an HTTP request has failed: KeyError (test_http_handler.py:" in capsys.readouterr().err


class Echo(RequestHandler):
    max_body, keep_alive, timeout = 10, True, 20

    def route(self, method, path):
        if path == "/file":
            self.send_file("text/plain", self.file)
        elif path == "/error":
            raise KeyError("missing")
        elif path == "/events":
            self.send_events(["a", "b"])
        elif path in ("/", "/echo"):
            self.send(HTTPStatus.OK, "text/plain", self.read_body() if path == "/echo" else b"root")
        else:
            raise Refused(HTTPStatus.NOT_FOUND, "nothing")

    def refuse(self, refused):
        self.send(refused.status, "text/plain", refused.problem.encode())


@pytest.fixture(scope="module")
def echo(tmp_path_factory):
    file = tmp_path_factory.mktemp("echo") / "file"
    file.write_bytes(b"0123456789")
    server = LimitedServer(("127.0.0.1", 0), Echo.bind(file=file), 8)
    with serve_in_background(server):
        yield f"http://127.0.0.1:{server.server_port}"


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        (["Content-Length: 10"], 200),
        ([], 411),
        (["Content-Length: +10"], 411),
        (["Content-Length: 10, 10"], 411),
        (["Content-Length: 10", "Content-Length: 5"], 411),
        (["Content-Length: 10", "Transfer-Encoding: chunked"], 411),
        (["Content-Length: 11"], 413),
        (["Content-Length: " + "9" * 5000], 413),
        (["Content-Length: 11", "Expect: 100-continue"], 413),
    ],
)
def test_a_body_needs_one_valid_length_within_the_limit(echo, headers, status):
    found, _, content = ask(echo, "POST", "/echo", *headers, body=b"0123456789")
    assert found == status
    assert (content == b"0123456789") == (status == 200)


def test_a_connection_is_reused_unless_a_body_was_left_unread(echo):
    last = b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n"
    assert exchange(echo, b"POST /echo HTTP/1.1\r\nContent-Length: 2\r\n\r\nab" + last).count(b"200 OK") == 2
    assert exchange(echo, b"GET / HTTP/1.1\r\nContent-Length: %d\r\n\r\n" % len(last) + last).count(b"200 OK") == 1


def test_a_file_is_sent_whole_or_from_an_offset(echo):
    assert ask(echo, "GET", "/file")[::2] == (200, b"0123456789")
    status, headers, content = ask(echo, "GET", "/file", "Range: bytes=7-")
    assert (status, headers["Content-Range"], content) == (206, "bytes 7-9/10", b"789")
    assert ask(echo, "HEAD", "/file", "Range: bytes=7-") == (status, headers, b"")


def test_events_end_with_the_connection(echo):
    head, _, content = exchange(echo, b"GET /events HTTP/1.1\r\n\r\n").partition(b"\r\n\r\n")
    assert b"Content-Type: text/event-stream" in head
    assert content == b"data: a\n\ndata: b\n\n"
