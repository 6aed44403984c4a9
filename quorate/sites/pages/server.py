"""Serves a live page to people who have its address, which holds a secret.

The secret becomes a cookie. As any page that is open in the same browser can send requests here, three rules hold:

- `Host` must be an address, a name of this machine, or a name that is allowed; see `quorate.network.allowed_hosts`.
- Changes are made by POST, and `Origin` must be this page.
- The cookie is `SameSite=Strict`, and no script can read it.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from urllib.parse import parse_qs, parse_qsl, unquote

from markupsafe import Markup

from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.core.log import Problem
from quorate.network.addresses import format_address, parse_address
from quorate.network.allowed_hosts import AllowedHosts, is_loopback, parse_names
from quorate.network.http_handler import Refused, RequestHandler
from quorate.network.http_server import LimitedServer, serve_in_background
from quorate.runs.federation.handshake import Log
from quorate.sites.pages import markup

_LOCAL = "127.0.0.1"
_CONNECTIONS = 32
_SECONDS = 20.0  # for a request
_FORM_BYTES = 1 << 16  # at most
_HTML = "text/html; charset=utf-8"
_HEADERS = {
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",  # with `no-referrer`, browsers send forms with `Origin: null`
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}
_REPORT_POLICY = "sandbox allow-scripts allow-downloads; frame-ancestors 'none'"
"""A report has scripts of its own, and must not act as this page; the rest of its policy stands in the file."""


@dataclass(frozen=True)
class Page:
    """The callbacks that implement a live page.

    Args:
        show: function that returns the page's title and content.
        act: function that handles a form's fields, and returns a result message; it raises `QuorateError` to refuse.
        report: function that returns the HTML report with the given name; None if there is none.
    """

    show: Callable[[], tuple[str, Markup]]
    act: Callable[[Mapping[str, str]], str]
    report: Callable[[str], Path | None] = lambda name: None


@dataclass
class _ServedPage:
    """A page that is being served, with its access control.

    Args:
        hosts: the host names under which the page may be requested.
        secret: the token in the page's address.
        said: the result message of the last form, until it has been displayed.
    """

    page: Page
    hosts: AllowedHosts
    secret: str = field(default_factory=lambda: secrets.token_urlsafe(32), repr=False)
    said: str = ""

    @property
    def cookie(self) -> str:
        """The cookie's name: browsers send a machine's cookies to all of its ports."""
        return f"quorate-{hashlib.sha256(self.secret.encode()).hexdigest()[:8]}"

    def is_secret(self, text: str) -> bool:
        """Return whether the text equals the page's access secret, comparing in constant time."""
        return hmac.compare_digest(text.encode(), self.secret.encode())


class _Handler(RequestHandler):
    shown: _ServedPage
    timeout, max_body, common_headers = _SECONDS, _FORM_BYTES, _HEADERS

    def check_sender(self) -> None:
        """Refuse a request whose `Host` header is not allowed."""
        self.shown.hosts.require_host(self.headers)

    def route(self, method: str, path: str) -> None:
        """Dispatch a GET or POST request, and show an unexpected exception as an HTTP 500 page."""
        try:
            if method == "GET":
                self._get(path, parse_qs(self.path.partition("?")[2], keep_blank_values=True))
            else:
                self._post()
        except (Refused, ConnectionError):
            raise
        except Exception as error:  # the page says what is wrong, and the training goes on
            problem = error.problem if isinstance(error, QuorateError) else f"{type(error).__name__}: {error}"
            self._send_page(HTTPStatus.INTERNAL_SERVER_ERROR, "error", markup.alert(f"This can't be shown: {problem}"))

    def refuse(self, refused: Refused) -> None:
        """Send a refusal's problem and hint as an HTML error page."""
        hint = "" if refused.hint is None else f" ({refused.hint})"
        self._send_page(refused.status, "refused", markup.alert(f"{refused.problem}{hint}"))

    def length_refusal(self, length: str | None) -> Refused:
        """Return the HTTP 413 refusal that states the largest allowed size of a form."""
        return Refused(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"A form has at most {_FORM_BYTES} bytes.")

    def _get(self, path: str, query: Mapping[str, list[str]]) -> None:
        """Check the token or cookie, and send the live page or a report."""
        shown, more = self.shown, dict[str, str]()
        if shown.is_secret(query.get("token", [""])[0]):
            more["Set-Cookie"] = f"{shown.cookie}={shown.secret}; Path=/; HttpOnly; SameSite=Strict"
        else:
            self._require_cookie()
        if path == "/":
            title, content = shown.page.show()
            said = ""
            if "live" not in query:  # the script asks for the parts that change, not for this one
                said, shown.said = shown.said, shown.said if self.command == "HEAD" else ""
            self._send_page(HTTPStatus.OK, title, content, said, more)
        elif (
            path.startswith("/report/")
            and (file := shown.page.report(unquote(path.removeprefix("/report/")))) is not None
        ):
            self.send(HTTPStatus.OK, _HTML, file.read_bytes(), {"Content-Security-Policy": _REPORT_POLICY})
        else:
            raise Refused(HTTPStatus.NOT_FOUND, "There is nothing at this address.")

    def _post(self) -> None:
        """Check the cookie and origin, handle the submitted form, and redirect to the page or show the error."""
        shown = self.shown
        self._require_cookie()
        shown.hosts.require_origin(self.headers, has_cookie=True)
        try:
            shown.said = shown.page.act(dict(parse_qsl(self.read_body().decode("utf-8", "replace"))))
        except QuorateError as error:
            hint = f" ({error.hint})" if error.hint else ""
            title, content = shown.page.show()
            self._send_page(HTTPStatus.CONFLICT, title, content, Problem(f"Nothing was changed: {error.problem}{hint}"))
        else:
            self.send(HTTPStatus.SEE_OTHER, _HTML, b"", {"Location": "/"})

    def _require_cookie(self) -> None:
        """Refuse the request with HTTP 403 unless its cookie holds the page's secret."""
        given = (each.strip().partition("=") for each in self.headers.get("Cookie", "").split(";"))
        shown = self.shown
        if not any(name == shown.cookie and shown.is_secret(value) for name, _, value in given):
            raise Refused(
                HTTPStatus.FORBIDDEN,
                "Open the whole address that the command has printed, with the secret at its end. It prints a new one"
                " whenever it starts.",
            )

    def _send_page(
        self, status: HTTPStatus, title: str, content: Markup, said: str = "", more: Mapping[str, str] = {}
    ) -> None:
        page = markup.document(title, content, said)
        self.send(status, _HTML, page.encode("utf-8", "replace"), {"Content-Security-Policy": markup.POLICY, **more})


@contextmanager
def serve_page(address: str, page: Page, log: Log, allowed_hosts: Sequence[str] = ()) -> Iterator[str]:
    """Serve a live page at `address` while the context is open; log and yield its URL, which contains the token.

    Args:
        address: PORT, for this machine only, or HOST:PORT; port 0 takes a free one.
        allowed_hosts: Additional host names under which the page is reached, as NAME or NAME:PORT.

    Raises:
        QuorateError: if the address is invalid, or can't be listened on.
    """
    host, port = parse_address(f"{_LOCAL}:{address}" if address.isdigit() else address, min_port=0)
    shown = _ServedPage(page, AllowedHosts(host, parse_names(allowed_hosts)))
    try:
        server = LimitedServer((host, port), _Handler.bind(shown=shown), _CONNECTIONS)
    except OSError as error:
        raise RunError(f"the page can't be shown at {address}: {error.strerror}", "--page 8080") from error
    at = format_address(host, server.server_port)
    url = f"http://{at}/?token={shown.secret}"
    log(f"a page for people: {url} (whoever has this address can use it)")
    for each in shown.hosts.urls():
        log(f"behind a proxy with TLS, the page is at {each}/?token={shown.secret}")
    if not is_loopback(server.server_name):
        port = server.server_port
        log(
            Problem(
                f"the page can be reached from other machines, at {at}, and the connection is not encrypted: use"
                f" `--page {port} --allow-host NAME` and a proxy on this machine that passes https://NAME to"
                f" http://{_LOCAL}:{port}, or `--page {port}` and `ssh -L {port}:localhost:{port}` to this machine"
            )
        )
    with serve_in_background(server):
        yield url


def require_field(form: Mapping[str, str], name: str) -> str:
    """Return a field of a form.

    Raises:
        RecipeError: if it is missing.
    """
    if name not in form:
        raise RecipeError(f"the form has no `{name}`")
    return form[name]
