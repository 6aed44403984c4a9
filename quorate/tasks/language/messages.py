"""The messages of a chat, from the JSON of OpenAI's API, of `transformers` and of ShareGPT."""

from __future__ import annotations

import ast
import json
import re
import warnings
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from quorate.core.errors import DataError

MESSAGES = "messages"
"""The key of JSON that holds a chat: a list of `{"role": "user", "content": "..."}`."""
ANSWERS = "assistant"
"""The role whose messages a model is trained on."""
REASONING = ("reasoning_content", "thinking", "reasoning")
"""The keys under which an answer may have its reasoning."""
ROLES = ("system", "developer", "user", ANSWERS, "tool")
"""The roles of OpenAI's API and of `transformers`; a chat template may know others."""
SAVE_NESTED = "write lists as JSON, or save the data as JSON lines or Parquet"

_EXAMPLE = '[{"role": "user", "content": "Hello"}, {"role": "assistant", "content": "Hi"}]'
_ROLES = {
    "human": "user",
    **dict.fromkeys(("gpt", "chatgpt", "bot", "model", "ai", "bing", "bard", "function_call"), ANSWERS),
    **dict.fromkeys(("observation", "function_response", "function"), "tool"),
    **{role: role for role in ROLES},
}
_PRINTED = re.compile(r"\[\{'(role|from|content)': .*\}\n \{'(role|from|content)': ")  # by NumPy, without commas
_WEIGHTS = ("weight", "train", "training")  # of OpenAI, and of Axolotl


class Message(NamedTuple):
    """A message of a chat.

    Args:
        role: "system", "user", "tool" or "assistant", whose messages are answers.
        content: the message's text; None if there is none, e.g. in a tool call.
        extra: further fields, such as `tool_calls` and `reasoning_content`, which are passed to the chat template
            unchanged.
        learnt: whether the message counts in the loss if it is an answer.
    """

    role: str
    content: str | None
    extra: Mapping[str, Any] = {}
    learnt: bool = True

    def to_dict(self) -> dict[str, Any]:
        """Return the message as a chat template takes it."""
        return {"role": self.role, "content": self.content, **self.extra}


class UnsupportedChat(DataError):
    """A valid chat that the model can't be trained on. The error's problem quotes none of its text; the hint may."""


class _NonTextPart(UnsupportedChat):
    """A message has content other than text. `reason` is the problem without the chat's location."""

    reason = "a message has a part that is not text, such as an image"


def parse_messages(given: Any, where: str) -> list[Message]:
    """Validate a chat's JSON list of messages, and convert it to `Message` objects.

    Args:
        where: the chat's location, for error messages.

    Raises:
        DataError: if they have another form.
    """
    if not isinstance(given, list) or not given:
        raise DataError(f"{where}: `{MESSAGES}` is not a list of messages", _EXAMPLE)
    return [_read_message(each, where) for each in given]


def read_chat(given: Any, where: str) -> list[Message]:
    """Parse a chat from a data set, which may be JSON text or use ShareGPT's names; see `parse_messages`."""
    given = parse_nested(given)
    if isinstance(given, str):
        raise DataError(f"{where}: the chat is a text that is not valid JSON", SAVE_NESTED)
    if not isinstance(given, list):
        raise DataError(f"{where}: the chat is not a list of messages", _EXAMPLE)
    return [_read_message(_normalize_message(parse_nested(each), where), where) for each in given]


def is_chat(value: Any) -> bool:
    """Return whether a value is a list that begins with a message, or the JSON of such a list."""
    parsed = parse_nested(value)
    if isinstance(parsed, str):  # `read_chat` refuses it
        return _PRINTED.match(parsed) is not None
    first = parse_nested(parsed[0]) if isinstance(parsed, list) and parsed else None
    if not isinstance(first, Mapping) or not ("role" in first or {"from", "value"} <= first.keys()):
        return False
    # A text that is to be learnt may be JSON with a key `role`, too.
    is_message = str(first.get("role", first.get("from"))).lower() in _ROLES and first.keys() & {"content", "value"}
    return not isinstance(value, str) or bool(is_message)


def parse_nested(value: Any) -> Any:
    """Parse a string that holds a list or object, as JSON or as a Python literal; return other values unchanged."""
    if not isinstance(value, str) or not value.lstrip().startswith(("[", "{")):
        return value
    try:
        return json.loads(value)
    except (ValueError, RecursionError):
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # of invalid escapes in what is no literal
                return json.loads(json.dumps(ast.literal_eval(value.strip())))
        except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            return value


def _normalize_message(given: Any, where: str) -> Any:
    """Convert a message in ShareGPT's or OpenAI's legacy format to the current field names and roles."""
    if not isinstance(given, Mapping):
        return given
    message = {key: value for key, value in given.items() if value is not None}
    if "role" not in message and "from" in message:
        message["role"] = message.pop("from")
    if "content" not in message and "value" in message:
        message["content"] = message.pop("value")
    role = str(message.get("role")).lower()
    calls = message.pop("content", None) if role == "function_call" else message.pop("function_call", None)
    if (calls := parse_nested(calls or message.get("tool_calls"))) is not None:
        message["tool_calls"] = [_read_call(each, where) for each in (calls if isinstance(calls, list) else [calls])]
    return message | ({"role": _ROLES[role]} if role in _ROLES else {})


def _read_call(given: Any, where: str) -> dict[str, Any]:
    """Normalize a tool call to the form of `transformers`, in which `function` holds name and arguments."""
    call = parse_nested(given)
    if isinstance(call, Mapping) and "function" not in call:
        named = {key: value for key, value in call.items() if key not in ("id", "type")}
        call = {"type": "function", "function": named} | ({"id": call["id"]} if "id" in call else {})
    function = call["function"] if isinstance(call, Mapping) else None
    if not isinstance(function, Mapping) or not isinstance(function.get("name"), str):
        example = '"tool_calls": [{"type": "function", "function": {"name": "weather", "arguments": {"city": "Rome"}}}]'
        raise DataError(f"{where}: a tool call has no `name`", example)
    return dict(call)


def _read_message(given: Any, where: str) -> Message:
    """Validate one message dict, and convert it to a `Message`."""
    fields = {key: value for key, value in given.items() if value is not None} if isinstance(given, Mapping) else {}
    role, content = fields.pop("role", None), fields.pop("content", None)
    if role == "tool" and content is not None and not isinstance(content, str) and not _has_parts(content):
        content = json.dumps(content, ensure_ascii=False)
    if isinstance(content, list):
        content = _join_parts(content, where)
    may_be_null = role == ANSWERS and not fields.keys() & {"text", "value", "message"}
    if not isinstance(role, str) or not (isinstance(content, str) or (content is None and may_be_null)):
        raise DataError(f"{where}: a message needs `role` and `content`, both texts", _EXAMPLE)
    weights = [fields.pop(key) for key in _WEIGHTS if key in fields]
    if any(each not in (0, 1) for each in weights):
        raise DataError(
            f"{where}: the `weight` of a message is neither 0 nor 1", '"weight": 0 excludes an answer from the loss'
        )
    if not fields.get("tool_calls"):  # templates take the key alone for a call
        fields.pop("tool_calls", None)
    return Message(role, content, fields, all(weights))


def _has_parts(content: Any) -> bool:
    """Return whether a message's content is a list of typed parts, such as text and images."""
    kinds = ("text", "input_text", "output_text", "image", "image_url")
    return isinstance(content, list) and any(
        isinstance(each, Mapping) and each.get("type") in kinds for each in content
    )


def _join_parts(parts: Sequence[Any], where: str) -> str:
    """Concatenate the text parts of a message's content; raise `UnsupportedChat` if a part is not text."""
    texts = [each.get("text") if isinstance(each, Mapping) else each for each in parts]
    if not all(isinstance(each, str) for each in texts):
        raise _NonTextPart(f"{where}: {_NonTextPart.reason}", _EXAMPLE)
    return "".join(map(str, texts))
