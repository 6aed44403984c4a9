"""The fields of a request in OpenAI's API, and its errors. Each field is used, refused, or named in the reply's notes.

Source of the fields: the types of `openai-python`, `src/openai/types`.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator

from quorate.network import http_refusal
from quorate.tasks.language.sampling import Sampling

MOST_TOKENS = 1 << 16
MOST_LOGPROBS = 20
MOST_PER_PROMPT = 128
_MOST_NOTES = 32
_REFUSED = ("audio", "echo", "functions", "logit_bias", "response_format", "suffix", "tools", "top_logprobs")
"""Unsupported fields that are refused. Others get a note, because clients send the fields of other servers."""
_UNSUPPORTED: Mapping[str, tuple[Any, ...]] = {
    "best_of": (1,),
    "echo": (False,),  # of a chat
    "function_call": ("none",),
    "functions": ([],),
    "logit_bias": ({},),
    "modalities": (["text"],),
    "response_format": ({"type": "text"}, {}),
    "store": (False,),
    "suffix": ("",),
    "tools": ([],),  # of a text
    "top_logprobs": (0,),  # of a text
    "verbosity": ("medium",),
}
"""Unsupported fields of the API, each with the values that have no effect and are therefore accepted."""


class Refused(http_refusal.Refused):
    """An error that is sent in reply to a request, in the format of OpenAI's API.

    Args:
        param: the field that is wrong.
        code: a machine-readable error code.
    """

    def __init__(self, status: HTTPStatus, message: str, param: str | None = None, code: str | None = None) -> None:
        """Create an error reply with an HTTP status and the error fields of OpenAI's API."""
        super().__init__(status, message)
        self.param, self.code = param, code

    def content(self) -> Mapping[str, Any]:
        """Return the body of the reply."""
        kind = "invalid_request_error" if self.status < 500 else "server_error"
        return {"error": {"message": self.problem, "type": kind, "param": self.param, "code": self.code}}


def invalid(message: str, param: str | None, code: str | None = None) -> Refused:
    """Return a refusal with status 400."""
    return Refused(HTTPStatus.BAD_REQUEST, message, param, code)


class _Fields(BaseModel):
    model_config = ConfigDict(extra="forbid", allow_inf_nan=False)


class _StreamOptions(_Fields):
    include_usage: bool | None = None


class Request(_Fields):
    """The fields that completion and chat requests have in common; see `Sampling`."""

    model: str
    max_tokens: int | None = Field(default=None, ge=0, le=MOST_TOKENS)
    max_completion_tokens: int | None = Field(default=None, ge=1, le=MOST_TOKENS)
    temperature: float = Field(default=1.0, ge=0, le=100)
    top_p: float = Field(default=1.0, ge=0, le=1)
    top_k: int = Field(default=0, ge=-1)  # other servers take -1 for all tokens
    min_p: float = Field(default=0.0, ge=0, le=1)
    repetition_penalty: float | None = Field(default=None, ge=0.01, le=100)
    frequency_penalty: float = Field(default=0.0, ge=-2, le=2)
    presence_penalty: float = Field(default=0.0, ge=-2, le=2)
    n: int = Field(default=1, ge=1, le=MOST_PER_PROMPT)
    seed: int | None = None
    stop: list[str] = []
    stream: bool = False
    stream_options: _StreamOptions = _StreamOptions()

    @field_validator("stop", mode="before")
    @classmethod
    def _wrap_single_stop(cls, value: Any) -> Any:
        """Turn a single `stop` string into a list of one string."""
        return [value] if isinstance(value, str) else value

    @classmethod
    def read(cls, body: bytes) -> tuple[Self, list[str]]:
        """Parse a request body; return the request, and notes on ignored fields. Null means a field's default.

        Raises:
            Refused: if it is not valid.
        """
        given = {name: value for name, value in _parse_object(body).items() if value is not None}
        others = {name: given.pop(name) for name in list(given) if name not in cls.model_fields}
        unused = [name for name, value in others.items() if value not in _UNSUPPORTED.get(name, ())]
        for name in unused:
            if name in _REFUSED and others[name]:
                raise invalid(f"`{name}` is not supported here: leave it out", name, "unsupported_parameter")
        if isinstance(options := given.get("stream_options"), dict):
            given["stream_options"] = {"include_usage": options.get("include_usage")}
            unused += [f"stream_options.{name}" for name, value in options.items() if value and name != "include_usage"]
        notes = [f"`{name[:100]}` is not used" for name in unused[:_MOST_NOTES]]
        try:
            request = cls.model_validate(given)
        except ValidationError as error:
            first = error.errors()[0]
            place = ".".join(map(str, first["loc"]))[:100]
            got = "" if first["type"] == "missing" else f"; got {json.dumps(first['input'])[:100]}"
            raise invalid(f"`{place}`: {first['msg']}{got}", place.partition(".")[0]) from error
        if request.max_completion_tokens and request.max_tokens not in (None, request.max_completion_tokens):
            notes.append("`max_tokens` is not used, since `max_completion_tokens` is given")
        return request, notes

    def make_sampling(self, number: int, usual: int) -> Sampling:
        """Return the sampling settings for one choice.

        Args:
            number: The number of the choice among those of its prompt.
            usual: The largest number of new tokens, if the request does not state it.
        """
        return Sampling(
            max_tokens=self.max_completion_tokens or (usual if self.max_tokens is None else self.max_tokens),
            temperature=self.temperature,
            top_p=self.top_p,
            seed=secrets.randbits(62) if self.seed is None else self.seed + number,
            stop=[each for each in self.stop if each],
            top_k=max(0, self.top_k),
            min_p=self.min_p,
            repetition_penalty=self.repetition_penalty,
            frequency_penalty=self.frequency_penalty,
            presence_penalty=self.presence_penalty,
        )


class TextRequest(Request):
    """A request to /v1/completions."""

    prompt: Any
    echo: bool = False
    logprobs: int | None = Field(default=None, ge=0, le=MOST_LOGPROBS)

    @field_validator("logprobs", mode="before")
    @classmethod
    def _read_false_as_none(cls, value: Any) -> Any:
        return None if value is False else value


class ChatRequest(Request):
    """A request to /v1/chat/completions."""

    messages: Any
    max_tokens: int | None = Field(default=None, ge=1, le=MOST_TOKENS)
    logprobs: bool = False
    top_logprobs: int = Field(default=0, ge=0, le=MOST_LOGPROBS)
    tools: list[dict[str, Any]] = []
    tool_choice: Any = "auto"
    parallel_tool_calls: bool = True

    def check(self) -> None:
        """Raise `Refused` if fields contradict each other, or ask for forced or strict tool calls."""
        if self.top_logprobs and not self.logprobs:
            raise invalid('`top_logprobs` needs "logprobs": true', "top_logprobs")
        if self.tool_choice not in ("auto", "none"):
            problem = '`tool_choice` must be "auto" or "none": the model can\'t be forced to call a tool'
            raise invalid(problem, "tool_choice", "unsupported_value")
        for tool in self.tools:
            function = tool.get("function") if tool.get("type") == "function" else None
            if not isinstance(function, dict) or not isinstance(function.get("name"), str):
                raise invalid('each of `tools` must be {"type": "function", "function": {"name": ...}}', "tools")
            if function.get("strict"):
                problem = "`strict` is not supported: arguments are not forced to fit their schema; leave it out"
                raise invalid(problem, "tools", "unsupported_value")


def _parse_object(body: bytes) -> dict[str, Any]:
    """Parse a request body as a JSON object; refuse any other content as an invalid request."""
    try:
        given = json.loads(body)
        if not isinstance(given, dict):
            raise ValueError("it is not an object")
    except (ValueError, RecursionError) as error:
        raise invalid(f"the request is not valid JSON: {str(error)[:100]}", None) from error
    return given
