"""An HTTP endpoint for a language model, as programs for OpenAI's API expect it.

POST /v1/completions continues texts, POST /v1/chat/completions answers, GET /v1/models[/NAME] names the model.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from functools import partial
from http import HTTPStatus
from itertools import chain
from typing import Any

from starlette.background import BackgroundTask
from starlette.concurrency import run_in_threadpool
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from quorate.core.files import to_json
from quorate.network import http_refusal
from quorate.network.http_app import read_body
from quorate.serving.endpoint.http_endpoint import MAX_BODY, Api, json_response
from quorate.serving.language.completions import CHATS, TEXTS, Completions, Refused

MODELS = "/v1/models"


class _ClientLeft(ClientDisconnect, ConnectionError):
    """Ends a computation. Neither `Completions` nor the server counts it as a failure."""


def completions_api(completions: Completions) -> Api:
    """Return the API that serves these completions."""
    routes = [
        *(Route(path, partial(_complete, completions, path), methods=["POST"]) for path in (TEXTS, CHATS)),
        Route(MODELS, partial(_describe, completions)),
        Route(MODELS + "/{name:path}", partial(_describe, completions), include_in_schema=False),
    ]
    busy = Refused(HTTPStatus.SERVICE_UNAVAILABLE, "there are too many connections; try later")
    return Api(routes, _refuse, busy.content())


def _describe(completions: Completions, request: Request) -> Response:
    """Describe the model that the path names, or list all."""
    name = request.path_params.get("name")
    return json_response(completions.describe_model(name) if name else completions.models())


async def _complete(completions: Completions, path: str, request: Request) -> Response:
    """Reply with one JSON response, or with a stream of server-sent events."""
    body = await read_body(request, MAX_BODY, "send fewer prompts at once")
    disconnect = asyncio.ensure_future(request.receive())  # the only message that can follow the body

    def require_client() -> None:
        if disconnect.done():
            raise _ClientLeft

    def respond() -> Response:
        reply = completions.reply(path, body, require_client)
        if isinstance(reply, Mapping):
            return json_response(reply)
        first = next(reply)  # before the response begins, so that an error has its status
        return StreamingResponse(
            (f"data: {event}\n\n" for event in _events(chain([first], reply))),
            headers={"Content-Type": "text/event-stream", "Cache-Control": "no-cache"},
            background=BackgroundTask(reply.close),  # ends the computation if the client leaves between two parts
        )

    return await run_in_threadpool(respond)


def _refuse(request: Request, refused: http_refusal.Refused) -> Response:
    """Return an error in OpenAI's format."""
    if isinstance(refused, Refused):
        return json_response(refused.content(), refused.status)
    if request.method == "OPTIONS" and "Allow" in refused.headers:  # some programs probe a server in this way
        return Response(headers={"Allow": f"{refused.headers['Allow']}, OPTIONS"})
    hint = "" if refused.hint is None else f"; {refused.hint}"
    code = "invalid_api_key" if refused.status == HTTPStatus.UNAUTHORIZED else None
    content = Refused(refused.status, f"{refused.problem}{hint}", code=code).content()
    return json_response(content, refused.status, refused.headers)


def _events(parts: Iterator[Mapping[str, Any]]) -> Iterator[str]:
    """Yield the parts of a reply as JSON, followed by the end marker or an error."""
    try:
        yield from map(to_json, parts)
        yield "[DONE]"
    except Refused as refused:
        yield to_json(refused.content())
