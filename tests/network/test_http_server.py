from __future__ import annotations

import socket
import ssl
import threading
from contextlib import closing
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler
from types import SimpleNamespace

import pytest

from quorate.network import http_server
from quorate.network.http_handler import RequestHandler
from quorate.network.http_server import LimitedServer, Limits, PublicServer, serve_in_background
from quorate.network.identity import provisioning


def test_connections_above_the_limit_receive_the_refusal():
    server = LimitedServer(("127.0.0.1", 0), BaseHTTPRequestHandler, 1, b"busy")
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        with (
            socket.create_connection(("127.0.0.1", server.server_port), timeout=20),
            socket.create_connection(("127.0.0.1", server.server_port), timeout=20) as second,
        ):
            assert second.recv(9) == b"busy"
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


@pytest.mark.integration
@pytest.mark.parametrize(("elapsed", "complete"), [(60 + 31, True), (60 + 33, False)])
def test_a_download_is_ended_when_it_is_slower_than_the_limit(tmp_path, monkeypatch, elapsed, complete):
    size, clock = 32 << 20, [0.0]  # more than the buffers of the sockets hold
    monkeypatch.setattr(http_server, "time", SimpleNamespace(monotonic=lambda: clock[0]))
    with (tmp_path / "file").open("wb") as file:
        file.truncate(size)
    provisioning.init(tmp_path / "net")
    tls, unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_cert_chain(tmp_path / "net" / "server.pem", tmp_path / "net" / "server.key")
    unverified.check_hostname, unverified.verify_mode = False, ssl.CERT_NONE

    class Download(RequestHandler):
        def route(self, method, path):
            self.send_file("application/octet-stream", tmp_path / "file")

    server = PublicServer(("127.0.0.1", 0), Download, tls, Limits(4, 4, str, seconds=60, slowest=1 << 20))
    with serve_in_background(server), closing(HTTPSConnection(*server.server_address, context=unverified)) as client:
        client.request("GET", "/")
        with client.getresponse() as response:
            clock[0] = elapsed
            server.service_actions()
            received = sum(map(len, iter(lambda: response.read(1 << 16), b"")))
    assert (received == size) == complete
