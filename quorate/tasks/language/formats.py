"""The formats of records for a language model: texts, chats, prompts with completions, Alpaca's, and tokens.

The names of the fields are those of TRL's `SFTTrainer`, of OpenAI's fine-tuning, of ShareGPT and of Stanford Alpaca.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Literal, NamedTuple

import numpy as np

from quorate.core.errors import DataError
from quorate.core.normalizer import IGNORED
from quorate.tasks.language.messages import ANSWERS, MESSAGES, SAVE_NESTED, Message, is_chat, parse_nested, read_chat

Format = Literal["auto", "text", "chat", "completion", "alpaca", "tokens"]

TEXT = "text"
_CHATS = (MESSAGES, "conversations", "conversation")
_MASKS = ("completion_mask", "assistant_masks", "loss_mask")
KNOWN_FIELDS = (
    *(TEXT, *_CHATS, "system", "tools", "functions", "chat_template_kwargs", "prompt", "completion"),
    *("instruction", "input", "context", "output", "response", "history"),
    *("input_ids", "labels", "attention_mask", "position_ids", "seq_lengths", *_MASKS),
)
_NAMES = {
    "text": "texts",
    "chat": "chats",
    "completion": "prompts with completions",
    "alpaca": "chats in Alpaca's format",
    "tokens": "tokens",
}


class Chat(NamedTuple):
    """A list of chat messages, in which only the answers count in the loss.

    Args:
        tools: the JSON schemas of the tools that answers may call.
        options: further variables of the chat template, such as `enable_thinking`.
    """

    messages: Sequence[Message]
    tools: Sequence[Mapping[str, Any]] = ()
    options: Mapping[str, Any] = {}


class Completion(NamedTuple):
    """A prompt and its continuation, of which only the continuation counts in the loss."""

    prompt: str
    completion: str


class Tokenized(NamedTuple):
    """Token ids (n,), and the loss mask (n,) that says which of them are trained on."""

    tokens: np.ndarray
    learnt: np.ndarray


Content = str | bytes | Chat | Completion | Tokenized
"""The content of a document. A long text is kept as UTF-8 bytes, which take less memory."""


class Layout(NamedTuple):
    """A record format, and the names of the fields that hold the record's content."""

    format: str
    fields: tuple[str, ...]

    def __str__(self) -> str:
        """Return the name of the record format, followed by its field names in parentheses."""
        return f"{_NAMES[self.format]} ({' and '.join(f'`{each}`' for each in self.fields)})"


@dataclass(frozen=True)
class Selection:
    """The settings of the task `language_model` that say which fields of a record are read."""

    format: Format = "auto"
    column: str = TEXT
    prompt: str = ""

    def list_layouts(self, fields: Mapping[str, Any]) -> list[Layout]:
        """Return the layouts that the settings allow and whose fields all exist in the record, even if null."""
        if self.prompt:
            pair = (self.prompt, "completion" if self.column == TEXT and "completion" in fields else self.column)
            return _keep_present([Layout("chat" if self.format == "chat" else "completion", pair)], fields)
        if self.column != TEXT and self.column in fields:
            return self._list_for_column(fields)
        layouts = [
            *([Layout("text", (TEXT,))] if self.column == TEXT else []),
            *(Layout("chat", (each,)) for each in _CHATS),
            Layout("completion", ("prompt", "completion")),
            *(Layout("alpaca", ("instruction", each)) for each in ("output", "response")),
            Layout("tokens", ("input_ids",)),
        ]
        if self.column != TEXT:  # so that a misspelt name is not overlooked
            layouts = [Layout("chat", (MESSAGES,))]
        found = [each for each in _keep_present(layouts, fields) if not _is_false_chat_match(each, fields)]
        found = [each for each in found if self.format in ("auto", each.format)]
        if found or self.column != TEXT or self.format not in ("auto", "chat"):
            return found
        if pairs := _keep_present([Layout("chat", ("prompt", "completion"))], fields):
            return pairs
        return [Layout("chat", (name,)) for name, value in fields.items() if is_chat(value)]

    def _list_for_column(self, fields: Mapping[str, Any]) -> list[Layout]:
        """Return the layout for a record that has the field named by the `column` setting.

        The result is a list of at most one layout.
        """
        value, format = fields[self.column], str(self.format)
        if format == "auto":
            is_tokens = self.column == "input_ids" or (isinstance(value, list) and value and isinstance(value[0], int))
            is_messages = self.column == MESSAGES or isinstance(value, list) or is_chat(value)
            format = "tokens" if is_tokens else "chat" if is_messages else "text"
        first = {"completion": ("prompt",), "alpaca": ("instruction",)}.get(format, ())
        return _keep_present([Layout(format, (*first, self.column))], fields)

    def choose_layout(self, fields: Mapping[str, Any], where: str) -> Layout | None:
        """Return the one layout that matches a record; None if there is none.

        Raises:
            DataError: if several layouts match; the hint gives the settings that choose one.
        """
        layouts = self.list_layouts(fields)
        filled = [each for each in layouts if all(fields[name] not in (None, "", []) for name in each.fields)]
        if len(filled) > 1:
            formats = [each.format for each in filled]
            settings = [
                f'format = "{each.format}"' if formats.count(each.format) == 1 else f'column = "{each.fields[-1]}"'
                for each in filled
            ]
            raise DataError(
                f"{where} can be read in several ways: as {', or as '.join(map(str, filled))}",
                f"choose one in [task]: {' or '.join(settings)}",
            )
        return next(iter(filled or layouts), None)


def _keep_present(layouts: Sequence[Layout], names: Collection[str]) -> list[Layout]:
    """Return the layouts whose fields are all among `names`."""
    return [each for each in layouts if all(name in names for name in each.fields)]


def _is_false_chat_match(layout: Layout, fields: Mapping[str, Any]) -> bool:
    """Return whether a field with a chat-like name holds something else, e.g. a `conversation` id."""
    value = fields[layout.fields[0]]
    if layout.format != "chat" or value is None or (layout.fields == (MESSAGES,) and TEXT not in fields):
        return False
    return not isinstance(value, list) and not is_chat(value)


def read_content(layout: Layout, fields: Mapping[str, Any], where: str) -> list[Content]:
    """Parse a record into document contents: usually one, none if it is empty, or several if it holds packed tokens.

    Args:
        where: the record's location, for error messages.

    Raises:
        DataError: if a field has another form.
    """
    *_, last = values = [fields[name] for name in layout.fields]
    if any(each is None for each in values) or last in ("", []):
        return []
    if layout.format == "tokens":
        return list(_read_tokens(layout.fields[0], fields, where))
    if layout.format == "text":
        text = _read_text(fields, layout.fields[0], where)
        return [text] if text.strip() else []
    is_text = not any(isinstance(each, list) for each in values)
    if layout.format == "completion" and is_text and not all(map(is_chat, values)):
        return [Completion(*(_read_text(fields, name, where) for name in layout.fields))]
    if layout.format == "alpaca":
        messages = _read_alpaca(fields, layout.fields[1], where)
    elif len(values) == 1:
        messages = read_chat(last, where)
    else:
        prompt, completion = (
            read_chat(fields[name], where)
            if is_chat(fields[name])
            else [Message(role, _read_text(fields, name, where))]
            for name, role in zip(layout.fields, ("user", ANSWERS), strict=True)
        )
        messages = [*(each._replace(learnt=False) for each in prompt), *completion]
    if fields.get("system") and not any(each.role == "system" for each in messages[:1]):
        messages = [Message("system", _read_text(fields, "system", where)), *messages]
    options = parse_nested(fields.get("chat_template_kwargs")) or {}
    if not isinstance(options, Mapping):
        raise DataError(f"{where}: `chat_template_kwargs` is not an object", '{"enable_thinking": false}')
    return [Chat(messages, _read_tools(fields, where), options)] if messages else []


def list_unread(layout: Layout, fields: Mapping[str, Any], content: Content) -> list[str]:
    """Return a `Remarks` sentence for each field of a record that looks relevant but is ignored by its format."""
    if not isinstance(content, Chat | Completion):
        return []
    is_pair = len(layout.fields) == 2 and layout.format != "alpaca"
    names = ["instruction", "input", "context", "history"] if is_pair else []
    if isinstance(content, Completion):
        names += ["system", "system_prompt", "tools"]
    elif content.messages[0].role != "system":
        names.append("system_prompt")
    found = [
        f"{{}} records have `{name}`, which this format does not read, so the model does not see it"
        for name in names
        if name not in layout.fields and fields.get(name)
    ]
    if is_pair and fields.get("label") is False:  # as in TRL's data for KTO
        found.append("{} records have `label` false, and are learnt like the others; remove those that are bad answers")
    return found


def _read_text(fields: Mapping[str, Any], name: str, where: str) -> str:
    """Return a record's field as a string; raise `DataError` unless it is a string or a number."""
    value = fields[name]
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise DataError(f"{where}: `{name}` is not text", "write it in quotation marks, or name another `column`")
    return str(value)


def _read_alpaca(fields: Mapping[str, Any], output: str, where: str) -> list[Message]:
    """Convert a record in Alpaca's format, including its `history`, to chat messages."""
    history = parse_nested(fields.get("history")) or []
    if not isinstance(history, list) or not all(
        isinstance(each, list) and list(map(type, each)) == [str, str] for each in history
    ):
        raise DataError(f"{where}: `history` is not a list of pairs of texts", '[["Hello", "Hi"]]')
    asked = [name for name in ("instruction", "input", "context") if fields.get(name) not in (None, "")]
    question = "\n\n".join(_read_text(fields, name, where) for name in asked)
    turns = [*history, (question, _read_text(fields, output, where))]
    return [Message(role, text) for turn in turns for role, text in zip(("user", ANSWERS), turn, strict=True)]


def _read_tools(fields: Mapping[str, Any], where: str) -> list[Mapping[str, Any]]:
    """Return a record's `tools` or `functions` as a list of JSON schemas in OpenAI's format."""
    given = parse_nested(fields.get("tools") or fields.get("functions")) or []
    tools: list[Any] = [parse_nested(each) for each in given] if isinstance(given, list) else [None]
    if not all(isinstance(each, Mapping) for each in tools):
        example = '"tools": [{"type": "function", "function": {"name": "weather", "parameters": {}}}]'
        raise DataError(f"{where}: `tools` is not a list of JSON schemas", example)
    return [each if "function" in each or "type" in each else {"type": "function", "function": each} for each in tools]


def _read_tokens(name: str, fields: Mapping[str, Any], where: str) -> Iterator[Tokenized]:
    """Yield the documents of a pre-tokenized record with their loss masks, unpacked and without padding."""
    tokens = _read_integers(fields, name, where)
    present = [each for each in ("labels", "attention_mask", "position_ids", *_MASKS) if fields.get(each) is not None]
    others = {each: _read_integers(fields, each, where) for each in present}
    for other, values in others.items():
        if len(values) != len(tokens):
            raise DataError(
                f"{where}: `{other}` has {len(values):,} numbers, but `{name}` has {len(tokens):,}",
                "give one for each token, or remove the column",
            )
    kept = others.get("attention_mask", np.ones_like(tokens)) != 0
    labels = others.get("labels", tokens)
    if (kept & (labels != IGNORED) & (labels != tokens)).any():
        raise DataError(
            f"{where}: `labels` differ from `{name}`",
            f"as in transformers, labels are not shifted: each equals the token at the same position, or {IGNORED}",
        )
    learnt = np.all([labels != IGNORED, *(others[each] != 0 for each in _MASKS if each in others)], axis=0)
    begins = np.zeros(len(tokens), dtype=bool)
    if "position_ids" in others:
        begins = others["position_ids"] == 0
    if fields.get("seq_lengths") is not None:
        begins |= np.isin(np.arange(len(tokens)), _read_integers(fields, "seq_lengths", where).cumsum())
    tokens, learnt = tokens[kept], learnt[kept]
    for start, end in pairwise(sorted({0, *np.flatnonzero(begins[kept]).tolist(), len(tokens)})):
        yield Tokenized(tokens[start:end], learnt[start:end])


def _read_integers(fields: Mapping[str, Any], name: str, where: str) -> np.ndarray:
    """Return a record's field as an int64 array; raise `DataError` unless it is a list of integers."""
    values = parse_nested(fields[name])
    if isinstance(values, str):
        raise DataError(f"{where}: `{name}` is a text that is not a JSON list", SAVE_NESTED)
    if not isinstance(values, list) or not all(isinstance(each, int) and abs(each) < 2**62 for each in values):
        raise DataError(f"{where}: `{name}` is not a list of integers", "give one for each token, or remove the column")
    return np.array(values, dtype=np.int64)
