from __future__ import annotations

import socket
import threading
from http.server import BaseHTTPRequestHandler

from quorate.network.http_server import LimitedServer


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
