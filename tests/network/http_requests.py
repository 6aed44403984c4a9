"""A raw HTTP client, and local servers for it to call."""

from __future__ import annotations

import socket
import ssl
from contextlib import contextmanager
from urllib.parse import urlsplit

from quorate.serving.endpoint import http_endpoint
from quorate.sites import monitoring


def exchange(url, request):
    """Send raw bytes, and return all that arrives until the server closes the connection."""
    at = urlsplit(url)
    connection = socket.create_connection((at.hostname, at.port), timeout=20)
    if at.scheme == "https":
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        connection = tls.wrap_socket(connection)
    with connection:
        connection.sendall(request)
        return b"".join(iter(lambda: connection.recv(1 << 16), b""))


def ask(url, method, target, *headers, body=b""):
    """Return the status, the headers without the date, and the body."""
    lines = [f"{method} {target} HTTP/1.1", "Host: localhost", "Connection: close", *headers, "", ""]
    head, _, content = exchange(url, "\r\n".join(lines).encode() + body).partition(b"\r\n\r\n")
    first, *others = head.decode().split("\r\n")
    return int(first.split()[1]), dict(each.split(": ", 1) for each in others if not each.startswith("Date")), content


@contextmanager
def endpoint(folder):
    with http_endpoint.listening("127.0.0.1:0", http_endpoint.Endpoint(None, lambda: {"status": "ok"}, dict)) as url:
        yield url, "/health?", 411


@contextmanager
def metrics(folder):
    with monitoring.serve_monitoring("0", monitoring.Watched(lambda: iter(())), lambda text: None) as url:
        yield url, "/health?", 411
