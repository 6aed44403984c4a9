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
from urllib.parse import parse_qsl

from markupsafe import Markup
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Route

from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.core.log import Problem
from quorate.network.addresses import format_address, parse_address
from quorate.network.allowed_hosts import AllowedHosts, is_loopback, parse_names
from quorate.network.http_app import check_requests, create_app, read_body
from quorate.network.http_limits import Limits, Listener
from quorate.network.http_refusal import Refused
from quorate.network.http_server import serve_in_background
from quorate.runs.federation.handshake import Log
from quorate.sites.pages import markup

_LOCAL = "127.0.0.1"
_CONNECTIONS = 32
_SECONDS = 20.0  # for a request
_FORM_BYTES = 1 << 16  # at most
_HEADERS = {
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",  # with `no-referrer`, browsers send forms with `Origin: null`
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
    "Connection": "close",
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

    def check_sender(self, request: Request) -> None:
        """Refuse a request with a foreign `Host` or without the secret, and a form from another page."""
        self.hosts.require_host(request.headers)
        has_token = request.method != "POST" and self.is_secret(request.query_params.get("token", ""))
        if not has_token and not self.is_secret(request.cookies.get(self.cookie, "")):
            raise Refused(
                HTTPStatus.FORBIDDEN,
                "Open the whole address that the command has printed, with the secret at its end. It prints a new one"
                " whenever it starts.",
            )
        if request.method == "POST":
            self.hosts.require_origin(request.headers, has_cookie=True)

    def show(self, request: Request) -> Response:
        """Return the live page, and turn the token in its address into a cookie."""
        title, content = self.page.show()
        said = ""
        if request.method == "GET" and "live" not in request.query_params:  # the script shows no messages
            said, self.said = self.said, ""
        response = _page_response(HTTPStatus.OK, title, content, said)
        if "token" in request.query_params:
            response.headers["Set-Cookie"] = f"{self.cookie}={self.secret}; Path=/; HttpOnly; SameSite=Strict"
        return response

    def show_report(self, request: Request) -> Response:
        """Return the report that the path names."""
        file = self.page.report(request.path_params["name"])
        if file is None:
            raise Refused(HTTPStatus.NOT_FOUND, "There is nothing at this address.")
        return HTMLResponse(file.read_bytes(), headers={"Content-Security-Policy": _REPORT_POLICY})

    async def submit(self, request: Request) -> Response:
        """Handle a submitted form, and redirect to the page or show the error."""
        body = await read_body(request, _FORM_BYTES)
        try:
            self.said = await run_in_threadpool(self.page.act, dict(parse_qsl(body.decode("utf-8", "replace"))))
        except QuorateError as error:
            hint = f" ({error.hint})" if error.hint else ""
            said = Problem(f"Nothing was changed: {error.problem}{hint}")
            title, content = await run_in_threadpool(self.page.show)
            return _page_response(HTTPStatus.CONFLICT, title, content, said)
        return RedirectResponse("/", HTTPStatus.SEE_OTHER)


def _page_response(status: HTTPStatus, title: str, content: Markup, said: str = "") -> Response:
    """Return a whole page, with its content security policy."""
    page = markup.document(title, content, said)
    return HTMLResponse(page.encode("utf-8", "replace"), status, {"Content-Security-Policy": markup.POLICY})


def _refuse(request: Request, refused: Refused) -> Response:
    """Return a refusal's problem and hint as a page."""
    hint = "" if refused.hint is None else f" ({refused.hint})"
    title = "error" if refused.status == HTTPStatus.INTERNAL_SERVER_ERROR else "refused"
    response = _page_response(refused.status, title, markup.alert(f"{refused.problem}{hint}"))
    response.headers.update(refused.headers)
    return response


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
        listener = Listener(host, port, Limits(_CONNECTIONS, _SECONDS, 8 * _FORM_BYTES))
    except OSError as error:
        raise RunError(f"the page can't be shown at {address}: {error.strerror}", "--page 8080") from error
    at = format_address(host, listener.port)
    url = f"http://{at}/?token={shown.secret}"
    log(f"a page for people: {url} (whoever has this address can use it)")
    for each in shown.hosts.urls():
        log(f"behind a proxy with TLS, the page is at {each}/?token={shown.secret}")
    if not is_loopback(listener.ip):
        port = listener.port
        log(
            Problem(
                f"the page can be reached from other machines, at {at}, and the connection is not encrypted: use"
                f" `--page {port} --allow-host NAME` and a proxy on this machine that passes https://NAME to"
                f" http://{_LOCAL}:{port}, or `--page {port}` and `ssh -L {port}:localhost:{port}` to this machine"
            )
        )
    routes = [
        Route("/", shown.show),
        Route("/", shown.submit, methods=["POST"]),
        Route("/report/{name:path}", shown.show_report),
    ]
    app = check_requests(create_app(routes, _refuse), shown.check_sender, _refuse)
    with serve_in_background(app, listener, _HEADERS):
        yield url


def require_field(form: Mapping[str, str], name: str) -> str:
    """Return a field of a form.

    Raises:
        RecipeError: if it is missing.
    """
    if name not in form:
        raise RecipeError(f"the form has no `{name}`")
    return form[name]
