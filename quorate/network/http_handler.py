"""The base class of all HTTP handlers: it parses requests, limits their bodies, and writes responses."""

from __future__ import annotations

import re
import socket
import ssl
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, ClassVar, Self

from quorate.core.errors import QuorateError
from quorate.core.log import Problem, log_to_stderr
from quorate.network.background import describe, error_location
from quorate.network.http_server import PublicServer

_BLOCK = 1 << 16  # bytes
_CHUNK_LINE = 256  # bytes of the line before a chunk, or of a trailer
_TRAILERS = 32


class Refused(Exception):
    """An exception that makes the handler answer a request with an HTTP error status."""

    def __init__(self, status: HTTPStatus, problem: str, hint: str | None = None) -> None:
        """Store the HTTP error status, the problem and the hint with which a request is answered."""
        super().__init__(problem)
        self.status, self.problem, self.hint = status, problem, hint


class RequestHandler(BaseHTTPRequestHandler):
    """Answers the requests of one connection. A subclass defines `route` and `refuse`, and sets the policies below."""

    max_body: ClassVar[int] = 0
    """The largest body that `read_body` accepts, in bytes."""
    takes_chunks: ClassVar[bool] = False
    """Whether `read_body` accepts `Transfer-Encoding: chunked`."""
    keep_alive: ClassVar[bool] = False
    """Whether a connection may carry more than one request."""
    common_headers: ClassVar[Mapping[str, str]] = {}
    """Headers that are added to every response."""
    error_statuses: ClassVar[Mapping[type[QuorateError], HTTPStatus]] = {}
    """The status for errors that `route` raises; the first matching class applies."""

    protocol_version = "HTTP/1.1"
    server_version, sys_version = "quorate", ""
    _awaits_continue = _has_unread_body = _has_answered = False

    @classmethod
    def bind(cls, **attributes: object) -> type[Self]:
        """Return a subclass with these attributes, since a server creates a handler for each connection."""
        return type(cls.__name__, (cls,), attributes)

    def route(self, method: str, path: str) -> None:
        """Answer a GET or POST request for a path without its query, or raise `Refused`. HEAD arrives as GET."""
        raise NotImplementedError

    def methods(self, path: str) -> Sequence[str]:
        """Return the HTTP methods (GET, POST or both) that a path accepts; all others are refused."""
        return "GET", "POST"

    def check_sender(self) -> None:
        """Raise `Refused` if a request is not to be answered, whatever its method and path."""

    def refuse(self, refused: Refused) -> None:
        """Send the response to a refused request."""
        raise NotImplementedError

    def response_headers(self, status: HTTPStatus) -> Mapping[str, str]:
        """Return the headers that are added to the response to this request."""
        return self.common_headers

    def length_refusal(self, length: str | None) -> Refused:
        """Build the `Refused` error for an unacceptable `Content-Length`.

        A given length is too large; None means that the header is missing, repeated or invalid.
        """
        if length is None:
            problem = "the request does not state its length in exactly one valid header"
            return Refused(HTTPStatus.LENGTH_REQUIRED, problem, "Content-Length: N")
        problem = f"the request has {length[:30]} bytes, more than {self.max_body}"
        return Refused(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, problem, "send fewer samples at once")

    def read_body(self) -> bytes:
        """Read the request's body, after checking its length."""
        encodings = [each.strip().lower() for each in self.headers.get_all("Transfer-Encoding", [])]
        is_chunked = self.takes_chunks and encodings == ["chunked"] and "Content-Length" not in self.headers
        length = "0" if is_chunked else self._stated_length()
        if len(length) > 18 or int(length) > self.max_body:
            raise self.length_refusal(length)
        if self._awaits_continue:
            super().handle_expect_100()
            self.wfile.flush()
        body = self._read_chunks() if is_chunked else self._read_exactly(int(length))
        self._has_unread_body = False
        return body

    def require_client(self) -> None:
        """Raise `ConnectionError` if the client has disconnected; works only on connections without TLS."""
        timeout = self.connection.gettimeout()
        self.connection.settimeout(0)
        try:
            with suppress(BlockingIOError):
                if not self.connection.recv(1, socket.MSG_PEEK):
                    raise ConnectionError("the connection was closed")
        finally:
            self.connection.settimeout(timeout)

    def send(self, status: HTTPStatus, kind: str, content: bytes, headers: Mapping[str, str] = {}) -> None:
        """Send a response with the media type `kind`."""
        self._send_head(status, kind, len(content), headers)
        if self.command != "HEAD":
            self.wfile.write(content)

    def send_file(self, kind: str, path: Path) -> None:
        """Send a file, starting at the offset in the request's `Range: bytes=START-` header if there is one."""
        asked = re.fullmatch(r"bytes=([0-9]{1,18})-", self.headers.get("Range", ""))
        with path.open("rb") as file:
            size = path.stat().st_size
            start = file.seek(min(int(asked[1]), size) if asked else 0)
            headers = {"Content-Range": f"bytes {start}-{size - 1}/{size}"} if asked else {}
            self._send_head(HTTPStatus.PARTIAL_CONTENT if asked else HTTPStatus.OK, kind, size - start, headers)
            while self.command != "HEAD" and (block := file.read(_BLOCK)):
                self.wfile.write(block)

    def send_events(self, events: Iterable[str]) -> None:
        """Send each line of text as a server-sent event, as soon as it is produced."""
        self.close_connection = True
        self._send_head(HTTPStatus.OK, "text/event-stream", None, {"Cache-Control": "no-cache"})
        for event in () if self.command == "HEAD" else events:
            self.wfile.write(f"data: {event}\n\n".encode())
            self.wfile.flush()

    def do_GET(self) -> None:
        self._handle("GET")

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_POST(self) -> None:
        self._handle("POST")

    def send_error(self, code: int, message: str | None = None, explain: str | None = None) -> None:
        """Refuse an unknown method or a malformed request in this server's format; the base class would send HTML."""
        self.close_connection = True
        if code == HTTPStatus.NOT_IMPLEMENTED:
            self._handle(self.command)
        else:
            self.refuse(Refused(HTTPStatus(code), (message or HTTPStatus(code).phrase)[:200]))

    def handle_expect_100(self) -> bool:
        """Leave `100 Continue` to `read_body`, so that a client does not send a body that is refused."""
        self._awaits_continue = True
        return True

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing: URLs may hold secrets, and strangers would decide what is in the log."""

    def _handle(self, method: str) -> None:
        """Validate the sender and method, route the request, and turn exceptions into error responses."""
        lengths = self.headers.get_all("Content-Length", ["0"])
        self._has_unread_body = lengths != ["0"] or "Transfer-Encoding" in self.headers
        path, self._has_answered = self.path.partition("?")[0], False
        try:
            self.check_sender()
            if method not in (taken := self.methods(path)):
                hint = f"{' or '.join(taken)} {path[:100]}"
                raise Refused(HTTPStatus.METHOD_NOT_ALLOWED, f"{path[:100]} does not take {method[:20]}", hint)
            if method != "POST" and lengths != ["0"]:  # `read_body` checks that of a POST
                self._stated_length()
            self.route(method, path)
        except Refused as refused:
            self.refuse(refused)
        except tuple(self.error_statuses) as error:
            status = next(status for kind, status in self.error_statuses.items() if isinstance(error, kind))
            self.refuse(Refused(status, error.problem, error.hint))
        except (ConnectionError, TimeoutError, ssl.SSLError):  # nobody would read an answer
            raise
        except Exception as error:
            self._fail(error)
        if self._has_unread_body:
            self._discard_body()
        self._awaits_continue = False

    def _fail(self, error: Exception) -> None:
        """Log an unexpected error, and answer with status 500; a public server does not disclose the cause."""
        _log_once(f"an HTTP request has failed: {type(error).__name__}{error_location(error)}")
        self.close_connection = True
        if not self._has_answered:
            cause = "" if isinstance(self.server, PublicServer) else f": {describe(error)}"
            self.refuse(Refused(HTTPStatus.INTERNAL_SERVER_ERROR, f"the server has failed{cause}"))

    def _stated_length(self) -> str:
        """Return the request's `Content-Length` as a string.

        `Refused` is raised unless there is exactly one valid value.
        """
        length, *others = self.headers.get_all("Content-Length", [""])
        if others or "Transfer-Encoding" in self.headers or not (length.isascii() and length.isdigit()):
            raise self.length_refusal(None)
        return str(length)

    def _read_exactly(self, length: int) -> bytes:
        content = self.rfile.read(length)
        if len(content) < length:
            raise ConnectionError("the connection was closed")
        return content

    def _read_chunks(self) -> bytes:
        """Read a body in the chunked coding of RFC 9112, section 7.1; each size is checked before its chunk is read."""
        body, malformed = bytearray(), Refused(HTTPStatus.BAD_REQUEST, "the chunks of the request are malformed")
        while True:
            line = re.fullmatch(rb"([0-9A-Fa-f]{1,16})[ \t]*(;[^\r\n]*)?\r\n", self.rfile.readline(_CHUNK_LINE))
            if line is None:
                raise malformed
            if not (size := int(line[1], 16)):
                break
            if len(body) + size > self.max_body:
                raise self.length_refusal(f"at least {len(body) + size}")
            body += self._read_exactly(size)
            if self._read_exactly(2) != b"\r\n":
                raise malformed
        for _ in range(_TRAILERS):
            if (trailer := self.rfile.readline(_CHUNK_LINE)) == b"\r\n":
                return bytes(body)
            if not trailer.endswith(b"\r\n"):
                break
        raise malformed

    def _discard_body(self) -> None:
        """Read some of an unwanted body before closing, since most clients read the response only after sending."""
        self.wfile.flush()
        self.connection.shutdown(socket.SHUT_WR)
        left = 8 * self.max_body
        while left > 0 and (block := self.connection.recv(_BLOCK)):
            left -= len(block)

    def _send_head(self, status: HTTPStatus, kind: str, length: int | None, headers: Mapping[str, str]) -> None:
        """Send the status line and headers of a response, and extend the connection's deadline on a public server."""
        if isinstance(self.server, PublicServer):
            self.server.set_deadline(self.connection, length or 0)
        self._has_answered = True
        self.send_response(status)
        own = {"Content-Type": kind} | ({} if length is None else {"Content-Length": str(length)})
        if status == HTTPStatus.METHOD_NOT_ALLOWED:
            own["Allow"] = ", ".join(self.methods(self.path.partition("?")[0])).replace("GET", "GET, HEAD")
        if self.close_connection or self._has_unread_body or not self.keep_alive:
            own["Connection"] = "close"  # with this header, `send_header` sets `close_connection`
        for name, value in {**own, **self.response_headers(status), **headers}.items():
            self.send_header(name, value)
        self.end_headers()


@cache
def _log_once(text: str) -> None:
    log_to_stderr(Problem(text))
