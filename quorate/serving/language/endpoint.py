"""An HTTP endpoint for a language model, as programs for OpenAI's API expect it.

POST /v1/completions continues texts, POST /v1/chat/completions answers, GET /v1/models names the model.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from http import HTTPStatus
from itertools import chain
from typing import Any, ClassVar

from quorate.core.files import to_json
from quorate.core.registry import short
from quorate.serving.endpoint import http_endpoint
from quorate.serving.language.completions import CHATS, TEXTS, Completions, Refused

MODELS = "/v1/models"


def handler(completions: Completions) -> type[http_endpoint.Handler]:
    """Return the handler of connections to a model."""
    return type("_OfModel", (_Handler,), {"completions": completions})


class _Handler(http_endpoint.Handler):
    completions: Completions
    routes: ClassVar[Mapping[str, str]] = {
        TEXTS: "POST",
        CHATS: "POST",
        MODELS: "GET",
        "/health": "GET",
        "/metrics": "GET",
    }

    def respond(self, path: str, body: bytes) -> None:
        """Answer a valid request."""
        if path == MODELS:
            self.answer(HTTPStatus.OK, self.completions.models())
        elif path not in (TEXTS, CHATS):
            super().respond(path, body)
        else:
            try:
                found = self.completions.reply(path, body)
                if isinstance(found, Mapping):
                    self.answer(HTTPStatus.OK, found)
                else:
                    self._stream(next(found), found)  # the first part, so that an error has its status
            except Refused as refused:
                self.answer(refused.status, refused.content())

    def refuse(self, refused: http_endpoint.Refused) -> None:
        """Answer a request that is refused by its header, or its path."""
        self.close_connection = True
        hint = "" if refused.hint is None else f"; {refused.hint}"
        self.answer(refused.status, Refused(refused.status, f"{refused.problem}{hint}").content())

    def _stream(self, first: Mapping[str, Any], parts: Iterator[Mapping[str, Any]]) -> None:
        """Send the parts of a reply as server-sent events, as soon as they are there."""
        self.close_connection = True
        self.send_response(HTTPStatus.OK)
        for name, value in (
            ("Content-Type", "text/event-stream"),
            ("Cache-Control", "no-cache"),
            ("Connection", "close"),
        ):
            self.send_header(name, value)
        self.end_headers()
        try:
            for part in chain([first], parts):
                self._send(to_json(part))
        except (RuntimeError, ValueError) as error:  # of torch
            problem = Refused(HTTPStatus.INTERNAL_SERVER_ERROR, f"the model failed: {short(error)}")
            self._send(to_json(problem.content()))
            return
        self._send("[DONE]")

    def _send(self, text: str) -> None:
        self.wfile.write(f"data: {text}\n\n".encode())
        self.wfile.flush()
