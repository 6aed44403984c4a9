"""Parses the tool calls in a model's answer.

Each family of models writes calls in its own way. A sample call is therefore written with the model's chat template,
and a parser is used only if it reads that call back: the tokenizer's `response_template`, or else one for JSON objects
between the markers that surround the sample.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from quorate.tasks.language.chat_template import ChatTemplate
from quorate.tasks.language.formats import Chat
from quorate.tasks.language.messages import ANSWERS, Message, UnsupportedChat


class ToolCall(NamedTuple):
    """The name of a function, and its arguments by name."""

    name: str
    arguments: Mapping[str, Any]


Tools = Sequence[Mapping[str, Any]]
_Parse = Callable[[str, str, Tools], tuple[str, list[ToolCall]]]
_SAMPLES = (ToolCall("sample_tool", {"sample_key": "one"}), ToolCall("sample_tool", {"sample_key": "two"}))
_SCHEMA = {"type": "object", "properties": {"sample_key": {"type": "string", "description": "A text."}}}
_TOOLS = [{"type": "function", "function": {"name": "sample_tool", "description": "A tool.", "parameters": _SCHEMA}}]
_REASONING = re.compile(r"\A.*</think>", re.DOTALL)


class ToolCallParser:
    """Parses tool calls in the format in which a model's chat template writes them.

    Attributes:
        end: The special token that closes an answer with calls; "" if there is none.

    Raises:
        UnsupportedChat: if the template has no tools, or its calls can't be read.
    """

    def __init__(self, tokenizer: Any, template: ChatTemplate) -> None:
        """Render sample tool calls with the chat template, and choose a parser that recovers those calls."""
        question = Chat([Message("user", "Question")], _TOOLS)
        samples = list[tuple[str, str, list[ToolCall]]]()
        with suppress(UnsupportedChat):  # some templates take only one call at a time
            for calls in ([_SAMPLES[0]], list(_SAMPLES)):
                written = template.write(question._replace(messages=[*question.messages, _make_answer(calls)]))
                start, end, _ = written.answers[-1]
                samples.append((written.text[:start], written.text[start:end], calls))
        if not samples or _SAMPLES[0].name not in samples[0][0]:
            raise UnsupportedChat("the model's chat template has no tools", "use a model that is trained for tools")
        first = samples[0][1]
        self.end: str = max((each for each in tokenizer.get_added_vocab() if first.endswith(each)), key=len, default="")
        special = [each.content for each in tokenizer.added_tokens_decoder.values() if each.special]
        self._special = re.compile("|".join(map(re.escape, sorted(special, key=len, reverse=True))) or "(?!)")
        parsers: list[_Parse | None] = [
            partial(_parse_by_library, tokenizer, self.end) if getattr(tokenizer, "response_template", None) else None,
            _find_json_format(first.removesuffix(self.end), self._special),
        ]
        for parse in filter(None, parsers):
            self._parse = parse
            if all(
                self.parse(before, text.removesuffix(self.end), _TOOLS)[1] == calls for before, text, calls in samples
            ):
                return
        raise UnsupportedChat(
            "the model's chat template writes tool calls neither as JSON objects nor by a `response_template`",
            "give its tokenizer a `response_template`",
        )

    def parse(self, prompt: str, answer: str, tools: Tools) -> tuple[str, list[ToolCall]]:
        """Split an answer into its remaining text and its tool calls.

        The result is ("", []) if a call is malformed or names an unknown tool.

        Args:
            prompt: The text before the answer, with special tokens.
            answer: The answer with special tokens, but without the one that closes it.
        """
        try:
            text, calls = self._parse(prompt, answer, tools)
            json.dumps([each.arguments for each in calls], allow_nan=False)
        except (ValueError, LookupError, TypeError, RecursionError):
            return "", []
        names = [each["function"]["name"] for each in tools]
        if not all(each.name in names and isinstance(each.arguments, dict) for each in calls):
            return "", []
        return self._special.sub("", text).strip(), calls


def _make_answer(calls: Sequence[ToolCall]) -> Message:
    """Return an assistant message that makes the given tool calls."""
    listed = [
        {"id": f"call0000{number}", "type": "function", "function": each._asdict()} for number, each in enumerate(calls)
    ]
    return Message(ANSWERS, None, {"tool_calls": listed})


def _parse_by_library(tokenizer: Any, end: str, prompt: str, answer: str, tools: Tools) -> tuple[str, list[ToolCall]]:
    """Parse an answer into text and tool calls with the tokenizer's own `parse_response`."""
    message = tokenizer.parse_response(answer + end, prefix=prompt, tools=list(tools))
    functions = [each["function"] for each in message.get("tool_calls") or ()]
    return message.get("content") or "", [ToolCall(each["name"], each["arguments"]) for each in functions]


def _find_json_format(sample: str, special: re.Pattern[str]) -> _Parse | None:
    """Return a parser for calls like the sample, if that is a JSON object or a list of such objects."""
    sample = _REASONING.sub("", sample)
    for start in re.finditer(r"[\[{]", sample):
        with suppress(ValueError, LookupError, AttributeError):
            value, end = json.JSONDecoder().raw_decode(sample, start.start())
            call = value[0] if isinstance(value, list) else value
            name, arguments = (list(call)[list(call.values()).index(each)] for each in _SAMPLES[0])
            return _JsonFormat(sample[: start.start()].strip(), sample[end:].strip(), name, arguments, special)
    return None


@dataclass(frozen=True)
class _JsonFormat:
    """A parser for tool calls that are written as JSON objects between markers.

    Args:
        opening: The marker before a call, or a list of calls; "" if an answer with calls has no other text.
        closing: The marker after it.
        name: The key of the function's name.
        arguments: The key of its arguments.
        special: A pattern that matches special tokens.
    """

    opening: str
    closing: str
    name: str
    arguments: str
    special: re.Pattern[str]

    def __call__(self, prompt: str, answer: str, tools: Tools) -> tuple[str, list[ToolCall]]:
        """Split an answer into its plain text and the tool calls that are written in it as JSON."""
        if not self.opening and (marker := self.special.match(answer)):  # such as Llama's `<|python_tag|>`
            answer = answer[marker.end() :]
        text, calls = "", list[ToolCall]()
        while answer.strip() and (start := answer.find(self.opening)) >= 0:
            text, rest = text + answer[:start], answer[start + len(self.opening) :].lstrip()
            value, end = json.JSONDecoder().raw_decode(rest)
            listed = value if isinstance(value, list) else [value]
            calls += [ToolCall(each[self.name], each[self.arguments]) for each in listed]
            answer = rest[end:].lstrip().removeprefix(self.closing)
        return text + answer, calls
