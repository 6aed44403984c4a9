"""A raw HTTP client, and local servers for it to call."""

from __future__ import annotations

import socket
import ssl
from contextlib import contextmanager
from http.client import HTTPResponse
from urllib.parse import urlsplit

from starlette.responses import PlainTextResponse

from quorate.network.http_app import create_app
from quorate.network.http_limits import Listener
from quorate.network.http_server import serve_in_background
from quorate.serving.endpoint import http_endpoint
from quorate.sites import monitoring


def connect(url):
    at = urlsplit(url)
    connection = socket.create_connection((at.hostname, at.port), timeout=20)
    if at.scheme == "https":
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        connection = tls.wrap_socket(connection)
    return connection


def exchange(url, request):
    """Send raw bytes, and return all that arrives until the server closes the connection."""
    with connect(url) as connection:
        connection.sendall(request)
        return b"".join(iter(lambda: connection.recv(1 << 16), b""))


def ask(url, method, target, *headers, body=b""):
    """Return the status, the headers without the date, and the body."""
    lines = [f"{method} {target} HTTP/1.1", "Host: localhost", "Connection: close", *headers, "", ""]
    with connect(url) as connection, HTTPResponse(connection, method=method) as response:
        connection.sendall("\r\n".join(lines).encode() + body)
        response.begin()
        found = {name.title(): value for name, value in response.getheaders() if name != "date"}
        return response.status, found, response.read()


@contextmanager
def serve(routes, limits, *tls):
    """Serve routes whose refusals are plain text, and yield the URL."""
    app = create_app(routes, lambda request, refused: PlainTextResponse(refused.problem, refused.status))
    listener = Listener("127.0.0.1", 0, limits)
    with serve_in_background(app, listener, {}, *tls):
        yield f"{'https' if tls else 'http'}://127.0.0.1:{listener.port}"


@contextmanager
def endpoint(folder):
    with http_endpoint.listening("127.0.0.1:0", http_endpoint.Endpoint(None, lambda: {"status": "ok"}, dict)) as url:
        yield url, "/health?"


@contextmanager
def metrics(folder):
    with monitoring.serve_monitoring("0", monitoring.Watched(lambda: iter(())), lambda text: None) as url:
        yield url, "/health?"
