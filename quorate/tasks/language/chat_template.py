"""Renders a chat with a model's chat template, and locates the assistant's answers in the result.

A template is a program, which may trim messages, merge them, rewrite earlier turns or add something at the end. So the
text of a partial chat need not be a prefix of the whole chat's text. Here the chat is rendered a second time, with a
marker at the end of each message. The markers show where each message is, and which ones the template leaves out. An
answer begins after the generation prompt that follows the previous message, and ends with the token that closes it.
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from copy import deepcopy
from datetime import datetime
from functools import cache
from itertools import takewhile
from operator import eq
from typing import Any, NamedTuple

from quorate.tasks.language.formats import Chat
from quorate.tasks.language.messages import ANSWERS, REASONING, Message, UnsupportedChat

DATE = datetime(2024, 7, 26)
"""The fixed "today" for templates that include the date, so that runs are reproducible. It is Llama 3's default."""
_GENERATION = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")
_UNCLOSED = re.compile(r"(<[^<>\s]*|\[[^\[\]\s]*)\Z")
_NO_REASONING = "the template leaves out reasoning in {} chats"
_NO_END = "in {} chats, the template closes an answer with no special token, so the model does not learn to stop"


class Answer(NamedTuple):
    """The character range of an answer in a rendered chat, and whether it counts in the loss."""

    start: int
    end: int
    learnt: bool


class WrittenChat(NamedTuple):
    """A chat rendered as text, with the positions of its answers.

    Args:
        messages: the messages as the template got them.
        remarks: sentences for `Remarks.add` about what the template has done.
    """

    text: str
    answers: Sequence[Answer]
    messages: Sequence[Mapping[str, Any]]
    remarks: Sequence[str]


class _Field(NamedTuple):
    """Identifies one text in a message: its "content", its "reasoning", or the tool name of the `call`-th "call"."""

    message: int
    kind: str
    call: int = 0


class ChatTemplate:
    """The chat template of a tokenizer of `transformers`.

    Attributes:
        end_of_turn: the added token with which the template closes an answer; "" if there is none.
    """

    def __init__(self, tokenizer: Any) -> None:
        """Render a sample chat to find the special token that ends the assistant's turn."""
        self._tokenizer = tokenizer
        self._arguments = {*inspect.signature(tokenizer.apply_chat_template).parameters, "messages", "conversations"}
        self._added = _compile_any([each for each in tokenizer.get_added_vocab() if each.strip()])
        try:
            text = self._render(Chat(()), [Message("user", "Question").to_dict(), Message(ANSWERS, "Answer").to_dict()])
        except UnsupportedChat:
            text = ""
        closing = self._added.match(text.rpartition("Answer")[2].lstrip()) if "Answer" in text else None
        self.end_of_turn = closing[0] if closing else ""
        self._ends = _compile_any([each for each in (self.end_of_turn, tokenizer.eos_token) if each])

    def apply(self, chat: Chat, messages: Sequence[Mapping[str, Any]], **arguments: Any) -> Any:
        """Call `apply_chat_template` on some messages, with the tools and options of a chat, and with `DATE`."""
        tools = list(chat.tools) or None  # Llama 3 describes an empty list
        template = _pin_date(self._tokenizer.get_chat_template(None, tools))
        return self._tokenizer.apply_chat_template(
            list(messages), tools=tools, chat_template=template, **arguments, **chat.options
        )

    def has_generation_marks(self, chat: Chat) -> bool:
        """Return whether the template marks the answers itself, by `{% generation %}`."""
        return bool(_GENERATION.search(self._tokenizer.get_chat_template(None, list(chat.tools) or None)))

    def write(self, chat: Chat) -> WrittenChat:
        """Render a chat as text, and locate its answers.

        Raises:
            UnsupportedChat: if the template refuses the chat, or leaves out a question, a call or an answer.
        """
        if self._arguments & chat.options.keys():
            raise UnsupportedChat("`chat_template_kwargs` has an argument that is not a variable of the template")
        messages, text = self._render_variants(chat)
        marker = "QZ"
        while marker in text:
            marker += "J"
        fields, marked, written = self._render_with_markers(chat, messages, text, marker)
        pattern = re.compile(rf"{marker}(\d+)X")
        places, removed = dict[int, int](), 0
        for found in pattern.finditer(written):
            places.setdefault(int(found[1]), found.start() - removed)
            removed += len(found[0])
        remarks = _check_omissions(messages, [each for number, each in enumerate(fields) if number not in places])
        if sum(str(each["content"]).count("</think>") for each in messages) > text.count("</think>"):
            remarks.append(_NO_REASONING)
        if chat.tools and self._is_same_without_tools(chat, messages, text):
            remarks.append("the template leaves out the `tools` of {} chats")
        if "strftime_now" in self._tokenizer.get_chat_template(None, list(chat.tools) or None):
            remarks.append(f"in {{}} chats, the template gets the date {DATE:%Y-%m-%d}, so that a run can be repeated")

        def locate_prefix_end(count: int, asks: bool) -> tuple[int, str]:
            """Render the first `count` messages, and locate their last marker.

            Return the marker's position in the full text, and the text after it.
            """
            part = self._render(chat, marked[:count], asks) if asks or count < len(marked) else written
            last = next((each for each in reversed([*pattern.finditer(part)]) if int(each[1]) in places), None)
            return (places[int(last[1])], pattern.sub("", part[last.end() :])) if last else (0, pattern.sub("", part))

        answers, has_marks = list[Answer](), self.has_generation_marks(chat)
        for number, message in enumerate(chat.messages):
            if message.role != ANSWERS or not (message.learnt or has_marks):
                continue
            own = [places[key] for key in places if fields[key].message == number]
            start = answers[-1].end if answers else 0
            if number:
                place, prompt = locate_prefix_end(number, True)
                start = max(start, place + _common_prefix_before_tag(text[place : min(own, default=len(text))], prompt))
            end, is_closed = self._find_end(text, start, *locate_prefix_end(number + 1, False))
            if not all(start < each <= end for each in own) or end < start:
                raise UnsupportedChat("an answer can't be found in what the template writes")
            answers.append(Answer(start, end, message.learnt))
            remarks += [] if is_closed else [_NO_END]
        return WrittenChat(text, answers, messages, list(dict.fromkeys(remarks)))

    def _find_end(self, text: str, start: int, place: int, closing: str) -> tuple[int, bool]:
        """Return the position at which an answer ends, and whether a special token closes it.

        Args:
            place: position of the last marker before the answer's end.
            closing: the text that follows that marker if the answer is the last message.
        """
        end = max(start, place + _common_prefix_before_tag(text[place : place + len(closing)], closing))
        begin = max(start, place)
        if found := self._ends.search(text, begin, end):
            return found.end(), True
        after = end + len(blanks := text[end : end + 8]) - len(blanks.lstrip())
        if found := self._ends.match(text, after):  # only earlier answers are closed by it
            return found.end(), True
        if place > start and (
            closers := [*self._added.finditer(text, begin, end)]
        ):  # such as the end of a call of a tool
            return closers[-1].end(), True
        found = self._added.match(text, after)  # some models end an answer with the header of the next message
        return (found.end(), True) if found else (end, False)

    def _render(self, chat: Chat, messages: Sequence[Mapping[str, Any]], asks: bool = False) -> str:
        """Render messages as text, with the generation prompt if `asks`.

        `UnsupportedChat` is raised if the template fails.
        """
        try:
            return str(self.apply(chat, messages, tokenize=False, add_generation_prompt=asks))
        except MemoryError:
            raise
        except Exception as error:  # a template may raise anything
            raise UnsupportedChat("the model's template refuses them", str(error)) from error

    def _render_variants(self, chat: Chat) -> tuple[list[dict[str, Any]], str]:
        """Try several encodings of tool calls; return the messages in the form that renders best, and their text.

        OpenAI's format has null as the content of a call, and its arguments as a text of JSON. Some templates expect
        that; others fail, write "None", or quote the JSON once more.
        """
        given = [each.to_dict() for each in chat.messages]
        texts = [
            each for message in given for call in _list_calls(message) if isinstance(each := call.get("arguments"), str)
        ]
        variants = [given]
        if any(each["content"] is None for each in given):
            variants.append([each | {"content": each["content"] or ""} for each in given])
        if any(map(_list_calls, given)):
            variants += [_toggle_argument_encoding(each) for each in variants]
        found, errors = list[tuple[list[dict[str, Any]], str]](), list[UnsupportedChat]()
        for variant in variants:
            try:
                found.append((variant, self._render(chat, variant)))
            except UnsupportedChat as error:
                errors.append(error)
        if not found:
            raise errors[0]
        names = [call["name"] for message in given for call in _list_calls(message)]
        quoted = [json.dumps(each, ensure_ascii=False) for each in texts]
        return min(
            found,
            key=lambda each: (
                -sum(name in each[1] for name in names),
                sum(map(each[1].count, quoted)),
                each[1].count("None"),
            ),
        )

    def _render_with_markers(
        self, chat: Chat, messages: Sequence[dict[str, Any]], text: str, marker: str
    ) -> tuple[list[_Field], list[dict[str, Any]], str]:
        """Add markers to all fields where they don't alter the rendering.

        Return those fields, the messages and the text.
        """

        def try_marking(fields: Sequence[_Field]) -> tuple[list[dict[str, Any]], str] | None:
            """Return the marked messages and their text.

            The result is None if marking these fields changes anything else in the text.
            """
            marked = _add_markers(messages, fields, marker)
            try:
                written = self._render(chat, marked)
            except UnsupportedChat:
                return None
            return (marked, written) if re.sub(rf"{marker}\d+X", "", written) == text else None

        fields = _list_fields(messages)
        if (found := try_marking(fields)) is None:
            fields = [each for each in fields if try_marking([each])]
            found = try_marking(fields)
        if found is None:
            raise UnsupportedChat("an answer can't be found in what the template writes")
        return fields, *found

    def _is_same_without_tools(self, chat: Chat, messages: Sequence[Mapping[str, Any]], text: str) -> bool:
        """Return whether the template ignores the chat's tools, i.e. renders the same text without them."""
        try:
            return self._render(chat._replace(tools=()), messages) == text
        except UnsupportedChat:
            return False


@cache
def _pin_date(template: str) -> str:
    """Return the template with `strftime_now` redefined to format `DATE`; `transformers` offers no hook for this."""
    if "strftime_now" not in template:
        return template
    codes = {f"%{letter}": DATE.strftime(f"%{letter}") for letter in "aAbBdHIjmMpSyYzZ"}
    codes |= {"%-d": str(DATE.day), "%e": str(DATE.day), "%-m": str(DATE.month), "%F": f"{DATE:%Y-%m-%d}"}
    # Names are written here, as those of `strftime` depend on the locale.
    codes |= {"%a": "Fri", "%A": "Friday", "%b": "Jul", "%B": "July", "%p": "AM", "%T": "00:00:00"}
    filters = "".join(f" | replace('{code}', '{value}')" for code, value in codes.items())
    return "{% macro strftime_now(format) %}{{ format" + filters + " }}{% endmacro %}\n" + template


def _compile_any(texts: Sequence[str]) -> re.Pattern[str]:
    """Return a regular expression that matches any of the texts, preferring the longest."""
    return re.compile("|".join(map(re.escape, sorted(texts, key=len, reverse=True))) or "(?!)")


def common_prefix_length(first: Iterable[object], second: Iterable[object]) -> int:
    """Return the length of the common prefix of two sequences."""
    return sum(1 for _ in takewhile(bool, map(eq, first, second)))


def _common_prefix_before_tag(text: str, other: str) -> int:
    """Return the length of two texts' common prefix, excluding a trailing partial tag in which they diverge."""
    common = other[: common_prefix_length(text, other)]
    return len(common if common == other else _UNCLOSED.sub("", common))


def _list_calls(message: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return name and arguments of each tool that a message calls."""
    calls = message.get("tool_calls")
    functions = (
        [each.get("function", each) for each in calls if isinstance(each, dict)] if isinstance(calls, list) else []
    )
    return [each for each in functions if isinstance(each, dict) and isinstance(each.get("name"), str)]


def _toggle_argument_encoding(messages: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the messages with tool call arguments converted from JSON strings to objects, and vice versa."""
    converted = deepcopy(list(messages))
    for call in (each for message in converted for each in _list_calls(message)):
        arguments = call.get("arguments", "{}")
        try:
            is_text = isinstance(arguments, str)
            call["arguments"] = json.loads(arguments or "{}") if is_text else json.dumps(arguments, ensure_ascii=False)
        except (ValueError, TypeError, RecursionError):
            continue
    return converted


def _list_fields(messages: Sequence[Mapping[str, Any]]) -> list[_Field]:
    """Return a `_Field` for each non-empty reasoning, content and tool call in the messages."""
    fields = list[_Field]()
    for number, message in enumerate(messages):
        if any(isinstance(message.get(key), str) and message[key].strip() for key in REASONING):
            fields.append(_Field(number, "reasoning"))
        if (message["content"] or "").strip():
            fields.append(_Field(number, "content"))
        fields += [_Field(number, "call", call) for call in range(len(_list_calls(message)))]
    return fields


def _add_markers(messages: Sequence[dict[str, Any]], fields: Sequence[_Field], marker: str) -> list[dict[str, Any]]:
    """Return the messages with a numbered marker in each field, before trailing whitespace that a template may trim."""
    marked = [deepcopy(each) if "tool_calls" in each else dict(each) for each in messages]
    for number, field in enumerate(fields):
        message = marked[field.message]
        holder = _list_calls(message)[field.call] if field.kind == "call" else message
        for key in {"call": ("name",), "content": ("content",), "reasoning": REASONING}[field.kind]:
            if isinstance(text := holder.get(key), str) and (end := len(text.rstrip())):
                holder[key] = f"{text[:end]}{marker}{number}X{text[end:]}"
    return marked


def _check_omissions(messages: Sequence[Mapping[str, Any]], omitted: Sequence[_Field]) -> list[str]:
    """Return remarks on the fields that a template has left out.

    Raises:
        UnsupportedChat: if an essential field, such as a tool call or a user's message, was left out.
    """
    remarks = list[str]()
    for field in omitted:
        message = messages[field.message]
        if field.kind == "call":
            raise UnsupportedChat("the model's template does not write tool calls")
        if field.kind == "reasoning":
            remarks.append(_NO_REASONING)
        elif message["role"] in ("system", "developer"):
            remarks.append("the template leaves out a system message in {} chats")
        elif _list_calls(message):
            remarks.append("the template leaves out the text that accompanies a tool call in {} chats")
        else:
            raise UnsupportedChat("the model's template does not write all messages", f"its role is {message['role']}")
    return remarks
