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
                    first = next(found)  # before the response begins, so that an error has its status
                    self.send_events(_events(chain([first], found)))
            except Refused as refused:
                self.answer(refused.status, refused.content())

    def refuse(self, refused: http_endpoint.Refused) -> None:
        """Answer a request that is refused by its header, or its path."""
        self.close_connection = True
        hint = "" if refused.hint is None else f"; {refused.hint}"
        self.answer(refused.status, Refused(refused.status, f"{refused.problem}{hint}").content())


def _events(parts: Iterator[Mapping[str, Any]]) -> Iterator[str]:
    """Yield the parts of a reply as JSON, followed by the end marker or an error."""
    try:
        yield from map(to_json, parts)
        yield "[DONE]"
    except (RuntimeError, ValueError) as error:  # of torch
        yield to_json(Refused(HTTPStatus.INTERNAL_SERVER_ERROR, f"the model failed: {short(error)}").content())
