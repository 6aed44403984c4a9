"""A volunteer's connection to the enrolment port, which is authenticated by the code that the volunteer has typed."""

from __future__ import annotations

import http.client
import ssl
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import BinaryIO
from urllib.parse import quote

from quorate.core.errors import QuorateError, RunError
from quorate.network.addresses import format_address
from quorate.network.identity import x509
from quorate.volunteers import messages
from quorate.volunteers.address import JoinAddress
from quorate.volunteers.messages import MAX_ANSWER

_TIMEOUT = 30.0  # seconds without any byte
_BLOCK = 1 << 16  # bytes
_ATTEMPTS = 8  # in a row, to continue a download
_MOST_SECONDS = 30.0  # between two of them
_BROKEN = (OSError, http.client.HTTPException)


class EnrolmentClient:
    """An HTTPS client for a federation's enrolment port.

    The port's certificate must be signed by the authority that the join code names. Nothing is sent before that is
    verified, and no other authority of this machine is trusted.

    Args:
        address: the address and code that the volunteer has typed.

    Raises:
        RunError: if the port can't be reached, or does not match the code.
    """

    def __init__(self, address: JoinAddress) -> None:
        """Fetch the federation's CA certificate from the server, and create a TLS context that trusts only it."""
        self.address = address
        self.authority = self._fetch_authority()
        """The federation's certificate authority, PEM."""
        self._tls = ssl.create_default_context(cadata=self.authority.decode())

    def _fetch_authority(self) -> bytes:
        """Download the authority's certificate, and return it only if its fingerprint matches the join code."""
        unknown = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        unknown.check_hostname, unknown.verify_mode = False, ssl.CERT_NONE
        try:
            found = x509.first_certificate(self._request(unknown, "GET", "/ca.pem"), "the authority's certificate")
            genuine = x509.fingerprint(found).startswith(self.address.code)
        except QuorateError as error:
            if isinstance(error, _Unreachable):
                raise
            genuine = False
        if not genuine:
            raise RunError(
                f"the server at {format_address(*self.address[:2])} does not match this code: somebody may be"
                " intercepting the connection, or the server now has a different run",
                "compare the whole line with the organiser's",
            )
        return found

    def get[M: messages.Sent](self, path: str, kind: type[M]) -> M:
        """Send a GET request, and parse the server's answer as a message of type `kind`.

        Raises:
            RunError: if there is no answer, or it is not valid.
        """
        return messages.read(kind, self._request(self._tls, "GET", path), "the server")

    def post[M: messages.Sent](self, path: str, message: messages.Sent, kind: type[M]) -> M:
        """Send a message, and return the answer; see `get`."""
        return messages.read(
            kind, self._request(self._tls, "POST", path, message.model_dump_json().encode()), "the server"
        )

    def read_file(self, path: str, start: int, target: BinaryIO, progress: Callable[[int], None]) -> None:
        """Download the rest of a data file and append it to `target`, resuming after broken connections.

        Args:
            path: the file's path in the server's data folder.
            start: the first byte that is needed.
            progress: callback that receives the number of bytes downloaded so far.
        """
        failures = 0
        while True:
            try:
                self._read_rest(path, target, progress)
                return
            except (_Unreachable, *_BROKEN) as error:
                failures = 1 if target.tell() > start else failures + 1
                start = target.tell()
                if failures >= _ATTEMPTS:
                    raise RunError(
                        f"the download of `{path}` fails: {error}", "the same command continues it"
                    ) from error
                time.sleep(min(_MOST_SECONDS, 0.5 * 2**failures))

    def _read_rest(self, path: str, target: BinaryIO, progress: Callable[[int], None]) -> None:
        """Append a data file's remaining bytes to `target`, with a single range request."""
        start = target.tell()
        response, connection = self._open(
            self._tls, "GET", f"/data/{quote(path)}", headers={"Range": f"bytes={start}-"}
        )
        try:
            if response.status != http.client.PARTIAL_CONTENT:
                raise _refusal_error(response.read(MAX_ANSWER))
            left = int(response.headers["Content-Length"])
            while left > 0:
                block = response.read(min(left, _BLOCK))
                if not block:
                    raise ConnectionError("the connection was closed")
                target.write(block)
                left -= len(block)
                progress(target.tell())
        finally:
            connection.close()

    def _request(self, tls: ssl.SSLContext, method: str, path: str, body: bytes | None = None) -> bytes:
        """Send an HTTPS request and return the response's body; raise an error if it is refused or too long."""
        response, connection = self._open(tls, method, path, body)
        try:
            content = response.read(MAX_ANSWER + 1)
        except _BROKEN as error:
            raise self._unreachable_error(error) from error
        finally:
            connection.close()
        if len(content) > MAX_ANSWER:
            raise RunError(f"the server's answer has more than {MAX_ANSWER} bytes")
        if response.status != http.client.OK:
            raise _refusal_error(content)
        return content

    def _open(
        self, tls: ssl.SSLContext, method: str, path: str, body: bytes | None = None, headers: Mapping[str, str] = {}
    ) -> tuple[http.client.HTTPResponse, http.client.HTTPSConnection]:
        """Send an HTTPS request, and return the unread response together with its open connection."""
        connection = http.client.HTTPSConnection(*self.address[:2], context=tls, timeout=_TIMEOUT)
        try:
            connection.request(method, path, body, dict(headers))
            return connection.getresponse(), connection
        except ssl.SSLCertVerificationError as error:
            connection.close()
            raise RunError(
                f"the server's certificate is not valid for `{self.address.host}`: {error.verify_message}",
                "type the address as the organiser has written it, and check this machine's clock",
            ) from error
        except _BROKEN as error:
            connection.close()
            raise self._unreachable_error(error) from error

    def _unreachable_error(self, error: Exception) -> RunError:
        """Convert a connection failure to an `_Unreachable` error that names the server's address and the cause."""
        reason = (error.strerror if isinstance(error, OSError) else None) or str(error) or type(error).__name__
        return _Unreachable(
            f"no connection to {format_address(*self.address[:2])}: {reason}",
            "check the address and your network; the organiser's server may be down for a while",
        )


class _Unreachable(RunError):
    """The server can't be reached now."""


def _refusal_error(content: bytes) -> RunError:
    """Build the error for a refused request from the body of the server's response."""
    with suppress(RunError):
        refusal = messages.read(messages.Refusal, content, "the server")
        return RunError(f"the server refuses: {_printable(refusal.error)}", refusal.hint and _printable(refusal.hint))
    return RunError("the server refuses the request without a reason", "is this the address of a run with volunteers?")


def _printable(text: str) -> str:
    """Replace each non-printable character with a space."""
    return "".join(sign if sign.isprintable() else " " for sign in text)
