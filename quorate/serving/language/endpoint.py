"""An HTTP endpoint for a language model, as programs for OpenAI's API expect it.

POST /v1/completions continues texts, POST /v1/chat/completions answers, GET /v1/models[/NAME] names the model.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from contextlib import closing
from http import HTTPStatus
from itertools import chain
from typing import Any, ClassVar
from urllib.parse import unquote

from quorate.core.files import to_json
from quorate.serving.endpoint import http_endpoint
from quorate.serving.language.completions import CHATS, TEXTS, Completions, Refused

MODELS = "/v1/models"


def handler(completions: Completions) -> type[http_endpoint.Handler]:
    """Return the HTTP request handler class that serves these completions."""
    return _Handler.bind(completions=completions)


class _Handler(http_endpoint.Handler):
    completions: Completions
    routes: ClassVar[Mapping[str, str]] = {
        TEXTS: "POST",
        CHATS: "POST",
        MODELS: "GET",
        "/health": "GET",
        "/metrics": "GET",
    }
    busy = Refused(HTTPStatus.SERVICE_UNAVAILABLE, "there are too many connections; try later").content()

    def find_method(self, path: str) -> str | None:
        """Return the HTTP method that a path accepts, including paths of the form /v1/models/NAME."""
        return "GET" if path.startswith(f"{MODELS}/") else super().find_method(path)

    def takes_options(self) -> bool:
        """Return True: some programs probe a server with OPTIONS."""
        return True

    def respond(self, path: str, body: bytes) -> None:
        """Answer a valid request."""
        try:
            if path.startswith(MODELS):
                name = unquote(path[len(MODELS) + 1 :])
                self.answer(HTTPStatus.OK, self.completions.describe_model(name) if name else self.completions.models())
            elif path in (TEXTS, CHATS):
                self._send_reply(self.completions.reply(path, body, self.require_client))
            else:
                super().respond(path, body)
        except Refused as refused:
            self.answer(refused.status, refused.content())

    def _send_reply(self, reply: Mapping[str, Any] | Generator[Mapping[str, Any]]) -> None:
        """Send a mapping as one JSON response, or stream a generator's parts as server-sent events."""
        if isinstance(reply, Mapping):
            self.answer(HTTPStatus.OK, reply)
            return
        with closing(reply):  # ends the computation if a part can't be sent
            first = next(reply)  # before the response begins, so that an error has its status
            self.send_events(_events(chain([first], reply)))

    def refuse(self, refused: http_endpoint.Refused) -> None:
        """Send an error in OpenAI's format for a request with invalid headers or path, and close the connection."""
        self.close_connection = True
        hint = "" if refused.hint is None else f"; {refused.hint}"
        code = "invalid_api_key" if refused.status == HTTPStatus.UNAUTHORIZED else None
        self.answer(refused.status, Refused(refused.status, f"{refused.problem}{hint}", code=code).content())


def _events(parts: Iterator[Mapping[str, Any]]) -> Iterator[str]:
    """Yield the parts of a reply as JSON, followed by the end marker or an error."""
    try:
        yield from map(to_json, parts)
        yield "[DONE]"
    except Refused as refused:
        yield to_json(refused.content())
