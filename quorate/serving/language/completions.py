"""Requests for texts and chats in the form of OpenAI's API, which most programs for language models speak.

Source of the fields: the types of `openai-python`, `src/openai/types`.
"""

from __future__ import annotations

import json
import secrets
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from quorate.core.errors import DataError
from quorate.serving.generation.batches import Batches
from quorate.serving.tiers.latencies import Latencies
from quorate.tasks.language.documents import messages_of
from quorate.tasks.language.generation import OneMachine, Sampling, Written, text_after
from quorate.tasks.language.model import LanguageModel

CHATS, TEXTS = "/v1/chat/completions", "/v1/completions"
_UNKNOWN = ("tools", "functions", "logprobs", "top_logprobs", "logit_bias", "suffix", "echo", "audio")
"""Fields of the API that would change an answer, and that no model here has."""
_PENALTIES = ("frequency_penalty", "presence_penalty")
_ANSWER = 1024  # tokens, at most, if a chat does not say how many


class Refused(Exception):
    """A request that gets an error instead of a text.

    Args:
        param: the field that is wrong.
        code: a name that programs know.
    """

    def __init__(self, status: HTTPStatus, message: str, param: str | None = None, code: str | None = None) -> None:
        super().__init__(message)
        self.status, self.message, self.param, self.code = status, message, param, code

    def content(self) -> Mapping[str, Any]:
        """Return the body of the reply."""
        kind = "invalid_request_error" if self.status < 500 else "server_error"
        return {"error": {"message": self.message, "type": kind, "param": self.param, "code": self.code}}


class _StreamOptions(BaseModel):
    include_usage: bool = False


class _Request(BaseModel):
    """What a program asks for, apart from the text."""

    model_config = ConfigDict(extra="ignore")

    model: str
    max_tokens: int | None = Field(default=None, ge=1, le=1 << 16)
    max_completion_tokens: int | None = Field(default=None, ge=1, le=1 << 16)
    temperature: float | None = Field(default=None, ge=0, le=100)
    top_p: float | None = Field(default=None, ge=0, le=1)
    n: int | None = Field(default=None, ge=1, le=128)
    seed: int | None = None
    stop: str | Annotated[list[str], Field(max_length=4)] | None = None
    stream: bool | None = None
    stream_options: _StreamOptions | None = None

    def sampling(self, number: int, usual: int) -> Sampling:
        """Return how the text of a number is written."""
        stops = [self.stop] if isinstance(self.stop, str) else self.stop or []
        return Sampling(
            max_tokens=self.max_completion_tokens or self.max_tokens or usual,
            temperature=1.0 if self.temperature is None else self.temperature,
            top_p=1.0 if self.top_p is None else self.top_p,
            seed=secrets.randbits(62) if self.seed is None else self.seed + number,
            stop=[each for each in stops if each],
        )


class Completions:
    """Writes texts for many callers at once; threads may share it.

    Args:
        name: of the model, which requests have to state.
        most: requests at a time; further ones are told that the server is busy.
        batches: writes the texts; None: the model does, on this machine.
    """

    def __init__(self, model: LanguageModel, name: str, most: int, batches: Batches | None = None) -> None:
        self.model, self.name, self.latencies = model, name, Latencies()
        self._batches = Batches(model, OneMachine(model)) if batches is None else batches
        self._most, self._count, self._lock, self._created = most, 0, threading.Lock(), int(time.time())

    def waiting(self) -> int:
        """Return the number of requests that are being answered."""
        return self._count

    def models(self) -> Mapping[str, Any]:
        """Return the reply to GET /v1/models."""
        model = {"id": self.name, "object": "model", "created": self._created, "owned_by": "quorate"}
        return {"object": "list", "data": [model]}

    def reply(self, path: str, body: bytes) -> Mapping[str, Any] | Iterator[Mapping[str, Any]]:
        """Return the reply to a request, or its parts if they are wanted one by one.

        Raises:
            Refused: if it is not valid.
        """
        given, request = _read(body)
        if request.model != self.name:
            problem = f"there is no model `{request.model[:100]}`, but `{self.name}`"
            raise Refused(HTTPStatus.NOT_FOUND, problem, "model", "model_not_found")
        chat = path == CHATS
        prompts = [self._question(given)] if chat else self._prompts(given.get("prompt"))
        samplings = [request.sampling(number, _ANSWER if chat else 16) for number in range(request.n or 1)]
        asked = [(prompt, sampling) for prompt in prompts for sampling in samplings]
        usage = request.stream_options is not None and request.stream_options.include_usage
        parts = self._parts(_Form(chat, self.name), asked, sum(map(len, prompts)), usage)
        return parts if request.stream else self._whole(_Form(chat, self.name), asked, sum(map(len, prompts)))

    def _question(self, given: Mapping[str, Any]) -> list[int]:
        try:
            return self.model.tokens.question(messages_of(given.get("messages"), "the request"))
        except DataError as error:
            raise Refused(HTTPStatus.BAD_REQUEST, f"{error.problem}; {error.hint}", "messages") from error
        except Exception as error:  # templates refuse chats in their own ways
            problem = f"the model's template can't write this chat: {str(error)[:200]}"
            raise Refused(HTTPStatus.BAD_REQUEST, problem, "messages") from error

    def _prompts(self, given: Any) -> list[list[int]]:
        """Return the tokens of prompts: a text, texts, tokens, or lists of tokens."""
        several = given if isinstance(given, list) and given and isinstance(given[0], str | list) else [given]
        found = list[list[int]]()
        for each in several:
            if isinstance(each, str):
                found.append(self.model.tokens.encode(each))
            elif isinstance(each, list) and all(type(one) is int and 0 <= one < self.model.tokens.size for one in each):
                found.append(each)
            else:
                problem = "`prompt` must be a text, several texts, or tokens that the model knows"
                raise Refused(HTTPStatus.BAD_REQUEST, problem, "prompt")
        return found

    @contextmanager
    def _counted(self) -> Iterator[None]:
        """Count a request while it is answered.

        Raises:
            Refused: if there are too many.
        """
        with self._lock:
            if self._count >= self._most:
                self.latencies.refused()
                raise Refused(HTTPStatus.SERVICE_UNAVAILABLE, f"{self._most} requests are being answered; try later")
            self._count += 1
        began = time.monotonic()
        try:
            yield
            self.latencies.answered("server", time.monotonic() - began)
        finally:
            with self._lock:
                self._count -= 1

    def _texts(self, asked: Sequence[tuple[list[int], Sampling]]) -> list[Iterator[Written]]:
        """Begin to write texts, all at once."""
        tokens = [self._batches.tokens_after(prompt, sampling) for prompt, sampling in asked]
        return [text_after(self.model, *each, its) for each, its in zip(asked, tokens, strict=True)]

    def _whole(self, form: _Form, asked: Sequence[tuple[list[int], Sampling]], length: int) -> Mapping[str, Any]:
        choices, count = list[Mapping[str, Any]](), 0
        with self._counted():
            for index, text in enumerate(self._texts(asked)):
                pieces = list(text)
                choices.append(form.choice(index, "".join(each.text for each in pieces), pieces[-1].finish))
                count += pieces[-1].tokens
        return form.reply(choices) | {"usage": _usage(length, count)}

    def _parts(
        self, form: _Form, asked: Sequence[tuple[list[int], Sampling]], length: int, usage: bool
    ) -> Iterator[Mapping[str, Any]]:
        count = 0
        with self._counted():
            for index, text in enumerate(self._texts(asked)):
                last = Written("", 0, None)
                if form.chat:
                    yield form.part([form.role(index)])
                for last in text:
                    if last.text or last.finish:
                        yield form.part([form.piece(index, last)])
                count += last.tokens
            if usage:
                yield form.part([]) | {"usage": _usage(length, count)}


class _Form:
    """The form of replies: of texts, or of chats."""

    def __init__(self, chat: bool, model: str) -> None:
        self.chat = chat
        name = "chatcmpl" if chat else "cmpl"
        self._same = {"id": f"{name}-{secrets.token_hex(12)}", "created": int(time.time()), "model": model}

    def reply(self, choices: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        return self._same | {"object": "chat.completion" if self.chat else "text_completion", "choices": choices}

    def part(self, choices: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        return self._same | {"object": "chat.completion.chunk" if self.chat else "text_completion", "choices": choices}

    def choice(self, index: int, text: str, finish: str | None) -> dict[str, Any]:
        content = {"message": {"role": "assistant", "content": text}} if self.chat else {"text": text}
        return {"index": index, **content, "logprobs": None, "finish_reason": finish}

    def role(self, index: int) -> dict[str, Any]:
        return {"index": index, "delta": {"role": "assistant", "content": ""}, "finish_reason": None}

    def piece(self, index: int, piece: Written) -> dict[str, Any]:
        content = {"delta": {"content": piece.text}} if self.chat else {"text": piece.text}
        return {"index": index, **content, "logprobs": None, "finish_reason": piece.finish}


def _usage(asked: int, written: int) -> dict[str, int]:
    return {"prompt_tokens": asked, "completion_tokens": written, "total_tokens": asked + written}


def _read(body: bytes) -> tuple[Mapping[str, Any], _Request]:
    try:
        given = json.loads(body)
        if not isinstance(given, dict):
            raise ValueError("it is no object")
    except (ValueError, RecursionError) as error:
        problem = f"the request is not valid JSON: {str(error)[:100]}"
        raise Refused(HTTPStatus.BAD_REQUEST, problem) from error
    kind = given.get("response_format")
    unknown = [name for name in (*_UNKNOWN, *_PENALTIES) if given.get(name)]
    unknown += ["response_format"] if kind and kind != {"type": "text"} else []
    if unknown:
        raise Refused(HTTPStatus.BAD_REQUEST, f"`{unknown[0]}` is not supported: leave it out", unknown[0])
    try:
        return given, _Request.model_validate(given)
    except ValidationError as error:
        first = error.errors()[0]
        name = str(first["loc"][0]) if first["loc"] else None
        raise Refused(HTTPStatus.BAD_REQUEST, f"`{name}`: {first['msg']}", name) from error
