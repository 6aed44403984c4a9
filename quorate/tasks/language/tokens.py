"""Tokenizers for texts and chats; token ids start at 0."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import groupby
from typing import Any, NamedTuple, Protocol

import numpy as np

from quorate.tasks.language.chat_template import Answer, ChatTemplate, WrittenChat, common_prefix_length
from quorate.tasks.language.formats import Chat, Tokenized
from quorate.tasks.language.long_texts import encode_in_windows
from quorate.tasks.language.messages import ANSWERS, REASONING, Message, UnsupportedChat
from quorate.tasks.language.tool_calls import ToolCallParser

_PRINTABLE = [*range(33, 127), *range(161, 173), *range(174, 256)]
_BYTE_OF = {chr(each): each for each in _PRINTABLE} | {
    chr(256 + number): each for number, each in enumerate(sorted(set(range(256)) - set(_PRINTABLE)))
}
"""The byte that each character represents in a byte-level vocabulary, such as GPT-2's."""


class Piece(NamedTuple):
    """A stretch of a chat's tokens with one loss mask value.

    Args:
        learnt: whether the tokens count in the loss, as those of an answer do.
    """

    tokens: list[int]
    learnt: bool


class Tokens(Protocol):
    """The interface of a model's tokenizer.

    Args:
        size: the vocabulary size.
        end: the token that ends documents.
        ends: all tokens that end a generated text; `end` is one of them.
    """

    size: int
    end: int
    ends: frozenset[int]

    def encode(self, text: str) -> list[int]:
        """Tokenize a text that is to be continued, including the special tokens that begin a document."""

    def encode_long(self, pieces: Iterable[str]) -> Iterator[Sequence[int] | np.ndarray]:
        """Tokenize the concatenation of `pieces` as `encode` would, and yield the tokens in chunks."""

    def decode(self, tokens: Sequence[int]) -> str:
        """Decode tokens to text without special tokens; an incomplete character becomes U+FFFD."""

    def spell(self, tokens: Sequence[int]) -> str:
        """Decode tokens to text, including special tokens."""

    def token_bytes(self, token: int) -> bytes:
        """Return the UTF-8 bytes of a token within a text, which may be a part of a character."""

    def encode_chat(self, chat: Chat) -> tuple[Tokenized, Sequence[str]]:
        """Tokenize a chat with a loss mask that selects its answers; also return sentences for `Remarks.add`.

        Raises:
            UnsupportedChat: if the model can't be trained on this chat.
        """

    def chat(self, messages: Sequence[Message]) -> list[Piece]:
        """Tokenize a chat for training; see `encode_chat`.

        The result consists of stretches of tokens that do or don't count in the loss.
        """

    def question(self, messages: Sequence[Message]) -> list[int]:
        """Tokenize a chat as a prompt for generation, ending where the model's answer begins."""

    def encode_question(self, chat: Chat) -> list[int]:
        """Like `question`, but for a chat that may have tools, tool calls and their results.

        Raises:
            UnsupportedChat: if the model would not see the calls or their results.
        """

    @property
    def tool_call_parser(self) -> ToolCallParser:
        """The parser for the model's tool calls; raises `UnsupportedChat` if there is none."""

    def save_pretrained(self, folder: str) -> Any:
        """Write the tokenizer's files to a folder, so that other programs can tokenize identically."""


def split_pieces(document: Tokenized) -> list[Piece]:
    """Split a tokenized document into stretches of consecutive tokens with the same loss mask value."""
    pairs = zip(document.tokens.tolist(), document.learnt.tolist(), strict=True)
    return [Piece([token for token, _ in run], learnt) for learnt, run in groupby(pairs, key=lambda each: each[1])]


def join_pieces(pieces: Sequence[Piece]) -> Tokenized:
    """Concatenate pieces into one array of tokens with its loss mask."""
    tokens = np.array([token for piece in pieces for token in piece.tokens], dtype=np.int64)
    learnt = np.array([piece.learnt for piece in pieces], dtype=bool)
    return Tokenized(tokens, learnt.repeat([len(piece.tokens) for piece in pieces]))


class Bytes:
    """A byte-level tokenizer for any language: the 256 UTF-8 bytes, and one token that ends documents and answers."""

    size, end, ends = 257, 256, frozenset({256})

    def encode(self, text: str) -> list[int]:
        """Return the UTF-8 bytes of a text as token ids."""
        return list(text.encode("utf-8", "replace"))

    def encode_long(self, pieces: Iterable[str]) -> Iterator[np.ndarray]:
        """Yield the UTF-8 bytes of each piece of a long text as an array of token ids."""
        return (np.frombuffer(each.encode("utf-8", "replace"), dtype=np.uint8) for each in pieces)

    def decode(self, tokens: Sequence[int]) -> str:
        """Decode byte tokens as UTF-8, dropping the end token and replacing invalid bytes by U+FFFD."""
        return bytes(each for each in tokens if each < self.end).decode("utf-8", "replace")

    def spell(self, tokens: Sequence[int]) -> str:
        """Decode byte tokens as UTF-8, showing the end token as `<end>`."""
        return b"".join(bytes([each]) if each < self.end else b"<end>" for each in tokens).decode("utf-8", "replace")

    def token_bytes(self, token: int) -> bytes:
        """Return the single byte of a token, or `<end>` for the end token."""
        return bytes([token]) if token < self.end else b"<end>"

    def encode_chat(self, chat: Chat) -> tuple[Tokenized, Sequence[str]]:
        """Tokenize a chat with a loss mask on its answers; also return remarks on omitted tools and reasoning."""
        if any("tool_calls" in each.extra for each in chat.messages):
            raise UnsupportedChat("a `gpt` does not support tool calls", "use a pretrained model that supports them")
        remarks = ["a `gpt` leaves out the `tools` of {} chats"] if chat.tools else []
        if any(each.extra.get(key) for each in chat.messages for key in REASONING):
            remarks.append("a `gpt` leaves out reasoning in {} chats")
        return join_pieces(self.chat(chat.messages)), remarks

    def chat(self, messages: Sequence[Message]) -> list[Piece]:
        """Tokenize each message as a role line and its content; only the answers to learn count in the loss."""
        pieces = list[Piece]()
        for message in messages:
            pieces.append(Piece(self.encode(f"{message.role}\n"), False))
            is_learnt = message.role == ANSWERS and message.learnt
            pieces.append(Piece([*self.encode(message.content or ""), self.end], is_learnt))
        return pieces

    def question(self, messages: Sequence[Message]) -> list[int]:
        """Tokenize messages as a prompt for generation, ending with the assistant's role line."""
        return [*(token for piece in self.chat(messages) for token in piece.tokens), *self.encode(f"{ANSWERS}\n")]

    def encode_question(self, chat: Chat) -> list[int]:
        """Tokenize a chat as a prompt for generation; raise `UnsupportedChat` if the chat has tool calls."""
        self.encode_chat(chat)  # refuses calls of tools
        return self.question(chat.messages)

    @property
    def tool_call_parser(self) -> ToolCallParser:
        """Raise `UnsupportedChat`, because the byte-level tokenizer has no format for tool calls."""
        raise UnsupportedChat("a `gpt` has no chat template with tools", "use a pretrained model that has one")

    def save_pretrained(self, folder: str) -> None:
        """Do nothing, since the byte tokenizer has no files."""


PLAIN = (
    "{% for message in messages %}{{ message['role'] + '\n' + message['content'] + eos_token + '\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ 'assistant\n' }}{% endif %}"
)
"""The chat template for models that have none."""


class Pretrained:
    """The tokenizer of a model of `transformers`, with its chat template.

    Args:
        tokenizer: the model's tokenizer from `transformers`.
        configs: the model's `generation_config` and `config`, whose `eos_token_id` are among the `ends`.
    """

    def __init__(self, tokenizer: Any, *configs: Any) -> None:
        """Wrap a tokenizer, give it a plain chat template if it has none, and find its start and end tokens."""
        self._tokenizer, self.size = tokenizer, len(tokenizer)
        self._has_template = bool(tokenizer.chat_template)
        tokenizer.chat_template = tokenizer.chat_template or PLAIN
        self._template = ChatTemplate(tokenizer)
        known = (tokenizer.eos_token_id, tokenizer.sep_token_id, tokenizer.pad_token_id, self.size - 1)
        self.end = int(next(each for each in known if each is not None))
        ends = {self.end}
        if self._template.end_of_turn:
            ends.add(tokenizer.get_added_vocab()[self._template.end_of_turn])
        for config in configs:
            configured = getattr(config, "eos_token_id", None)
            ends.update([configured] if isinstance(configured, int) else configured or ())
        self.ends = frozenset(ends)
        probe = tokenizer("a", return_special_tokens_mask=True)
        added = [*probe["special_tokens_mask"], 0]
        self._letter = [token for token, special in zip(probe["input_ids"], added, strict=False) if not special]
        self._before = list(probe["input_ids"][: added.index(0)])
        self._after = list(probe["input_ids"][len(self._before) + added.count(0) - 1 :])
        if self._after[-1:] == [self.end]:  # a text that ends with it can't be continued; a document gets it anyway
            self._after.pop()

    def _tokenize(self, text: str, **arguments: Any) -> Any:
        """Call the tokenizer without special tokens, attention mask or warnings about the text's length."""
        # Not verbose: it would warn of texts that are longer than the model sees, which are cut later.
        return self._tokenizer(text, add_special_tokens=False, return_attention_mask=False, verbose=False, **arguments)

    def encode(self, text: str) -> list[int]:
        """Tokenize a text with the tokenizer's surrounding special tokens, but without a final end token."""
        return [*self._before, *self._tokenize(_replace_surrogates(text))["input_ids"], *self._after]

    def encode_long(self, pieces: Iterable[str]) -> Iterator[Sequence[int]]:
        """Tokenize the concatenation of `pieces` as `encode` would, and yield the tokens in chunks."""
        if not self._tokenizer.is_fast:  # it tells no offsets, by which windows are joined
            yield self.encode("".join(pieces))
            return
        yield self._before
        yield from encode_in_windows(map(_replace_surrogates, pieces), self._encode_with_offsets)
        yield self._after

    def _encode_with_offsets(self, text: str) -> tuple[list[int], list[tuple[int, int]]]:
        """Return a text's token ids, without special tokens, and each token's range of characters."""
        found = self._tokenize(text, return_offsets_mapping=True)
        return found["input_ids"], found["offset_mapping"]

    def decode(self, tokens: Sequence[int]) -> str:
        """Decode tokens to text, leaving out special tokens."""
        return str(self._tokenizer.decode(list(tokens), skip_special_tokens=True, clean_up_tokenization_spaces=False))

    def spell(self, tokens: Sequence[int]) -> str:
        """Decode tokens to text, including special tokens."""
        return str(self._tokenizer.decode(list(tokens), clean_up_tokenization_spaces=False))

    def token_bytes(self, token: int) -> bytes:
        """Return the UTF-8 bytes of a token in the middle of a text, which may be part of a character."""
        before = self.spell(self._letter)  # at the beginning of a text, some tokenizers drop a token's blank
        text = self.spell([*self._letter, token])[len(before) :]
        if "\ufffd" in text:
            piece = self._tokenizer.convert_ids_to_tokens(token)
            if fallback := re.fullmatch("<0x([0-9A-F]{2})>", piece):
                return bytes.fromhex(fallback[1])
            if all(each in _BYTE_OF for each in piece):
                return bytes(_BYTE_OF[each] for each in piece)
        return text.encode()

    def encode_chat(self, chat: Chat) -> tuple[Tokenized, Sequence[str]]:
        """Tokenize a chat as `apply_chat_template` does, with a loss mask on each answer and its closing token."""
        written = self._template.write(chat)
        if written.text != _replace_surrogates(written.text):
            raise UnsupportedChat("they hold half of a character (a lone surrogate)")
        tokens, spans = self._locate_answer_tokens(written.text, written.answers)
        sanitizes = getattr(self._tokenizer, "sanitize_control_tokens", False)  # and then tells no offsets
        if sanitizes and tokens != self._template.apply(chat, written.messages, return_dict=False, **_QUIET):
            raise UnsupportedChat("a message holds the text of a special token")
        learnt, unlearnt = np.zeros((2, len(tokens)), dtype=bool)
        for answer, span in zip(written.answers, spans, strict=True):
            (learnt if answer.learnt else unlearnt)[span] = True
        remarks = list(written.remarks)
        if not self._has_template:
            remarks.append("the model has no chat template, so {} chats are written as role, newline, content")
        if self._tokenizer.is_fast and self._template.has_generation_marks(chat):
            marked = self._mask_from_generation_marks(chat, written, learnt, unlearnt)
            if any(learnt[each.stop - 1] and not marked[each.stop - 1] for each in spans if each.stop):
                remarks.append("in {} chats, the template's `generation` marks leave out the end of an answer")
            learnt = marked
        return Tokenized(np.array(tokens, dtype=np.int64), learnt), remarks

    def _mask_from_generation_marks(
        self, chat: Chat, written: WrittenChat, learnt: np.ndarray, unlearnt: np.ndarray
    ) -> np.ndarray:
        """Return the loss mask given by the template's `generation` marks, minus the answers excluded from the loss."""
        found = self._template.apply(chat, written.messages, return_assistant_tokens_mask=True, **_QUIET)
        marked = np.array(found["assistant_masks"], dtype=bool)
        for start, end in np.flatnonzero(np.diff(marked, prepend=False, append=False)).reshape(-1, 2):
            if unlearnt[start:end].any():
                marked[start:end] = learnt[start:end]
        return marked

    def _locate_answer_tokens(self, text: str, answers: Sequence[Answer]) -> tuple[list[int], list[slice]]:
        """Tokenize a text; return the tokens and, for each answer, the slice of tokens that overlap its characters."""
        if not self._tokenizer.is_fast:
            tokens = self._tokenize(text)["input_ids"]
            parts = [[self._tokenize(text[:place])["input_ids"] for place in each[:2]] for each in answers]
            return tokens, [slice(*(common_prefix_length(tokens, one) for one in each)) for each in parts]
        tokens, offsets = self._encode_with_offsets(text)
        starts, ends = np.array(offsets, dtype=np.int64).reshape(-1, 2).T
        spans = list[slice]()
        for start, end, _ in answers:
            first = int(np.searchsorted(ends, start, side="right"))
            if first < len(tokens) and text[starts[first] : start].strip() and not text[start : ends[first]].strip():
                # A special token that closes the header may swallow the blanks with which the answer begins.
                first += tokens[first] in self._tokenizer.added_tokens_decoder
            spans.append(slice(first, int(np.searchsorted(starts, end))))
        return tokens, spans

    def chat(self, messages: Sequence[Message]) -> list[Piece]:
        """Tokenize messages for training, as runs of tokens that do or don't count in the loss."""
        return split_pieces(self.encode_chat(Chat(messages))[0])

    def question(self, messages: Sequence[Message]) -> list[int]:
        """Tokenize messages with the chat template as a prompt that ends where the model's answer begins."""
        chat, given = Chat(messages), [each.to_dict() | {"content": each.content or ""} for each in messages]
        return list(self._template.apply(chat, given, add_generation_prompt=True, return_dict=False, **_QUIET))

    def encode_question(self, chat: Chat) -> list[int]:
        """Tokenize a chat, which may have tools, tool calls and their results, as a prompt for generation."""
        if not chat.tools and not any(each.role == "tool" or "tool_calls" in each.extra for each in chat.messages):
            return self.question(chat.messages)
        # `write` finds the form of calls that the template expects, and refuses a chat of which it drops a part.
        given = self._template.write(chat._replace(messages=[each._replace(learnt=False) for each in chat.messages]))
        return list(self._template.apply(chat, given.messages, add_generation_prompt=True, return_dict=False, **_QUIET))

    @cached_property
    def tool_call_parser(self) -> ToolCallParser:
        return ToolCallParser(self._tokenizer, self._template)

    def save_pretrained(self, folder: str) -> None:
        """Write the tokenizer's files to a folder."""
        self._tokenizer.save_pretrained(folder)


_QUIET = {"tokenizer_kwargs": {"verbose": False}}


def _replace_surrogates(text: str) -> str:
    """Replace lone surrogates, which JSON allows but tokenizers reject, by "?"."""
    return text if text.isascii() else text.encode("utf-8", "replace").decode()
