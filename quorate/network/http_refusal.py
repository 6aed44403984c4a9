"""The exception that refuses an HTTP request. It has its own module, so that raising it imports no server."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus


class Refused(Exception):
    """An exception that makes a server answer a request with an HTTP error status, and with these headers."""

    def __init__(
        self, status: HTTPStatus, problem: str, hint: str | None = None, headers: Mapping[str, str] = {}
    ) -> None:
        super().__init__(problem)
        self.status, self.problem, self.hint, self.headers = status, problem, hint, headers
