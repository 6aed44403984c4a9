"""Texts and chats as tokens, which are numbered from 0."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

from quorate.tasks.language.documents import Message

ANSWERS = "assistant"
"""The role whose messages a model learns."""


class Piece(NamedTuple):
    """A part of a chat.

    Args:
        learnt: it is an answer, which a model learns to give.
    """

    tokens: list[int]
    learnt: bool


class Tokens(Protocol):
    """How a model cuts texts into tokens.

    Args:
        size: number of different tokens.
        end: the token that ends documents.
        ends: all tokens that end a generated text; `end` is one of them.
    """

    size: int
    end: int
    ends: frozenset[int]

    def encode(self, text: str) -> list[int]:
        """Return the tokens of a text."""

    def decode(self, tokens: Sequence[int]) -> str:
        """Return the text of tokens, without those that only mark something; a character cut in two is `\\ufffd`."""

    def chat(self, messages: Sequence[Message]) -> list[Piece]:
        """Return a chat as it is learnt."""

    def question(self, messages: Sequence[Message]) -> list[int]:
        """Return a chat to which the model has to add an answer."""

    def save_pretrained(self, folder: str) -> Any:
        """Write what other programs need to cut texts alike."""


class Bytes:
    """The bytes of UTF-8 as tokens, and one more that ends documents and answers: fits all languages."""

    size, end, ends = 257, 256, frozenset({256})

    def encode(self, text: str) -> list[int]:
        return list(text.encode("utf-8", "replace"))

    def decode(self, tokens: Sequence[int]) -> str:
        return bytes(each for each in tokens if each < self.end).decode("utf-8", "replace")

    def chat(self, messages: Sequence[Message]) -> list[Piece]:
        pieces = list[Piece]()
        for role, content in messages:
            pieces.append(Piece(self.encode(f"{role}\n"), False))
            pieces.append(Piece([*self.encode(content), self.end], role == ANSWERS))
        return pieces

    def question(self, messages: Sequence[Message]) -> list[int]:
        return [*(token for piece in self.chat(messages) for token in piece.tokens), *self.encode(f"{ANSWERS}\n")]

    def save_pretrained(self, folder: str) -> None:
        """Write nothing: it has no settings."""


PLAIN = (
    "{% for message in messages %}{{ message['role'] + '\n' + message['content'] + eos_token + '\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ 'assistant\n' }}{% endif %}"
)
"""The template of models that have none."""


class Pretrained:
    """The tokens of a model of `transformers`, with its template for chats.

    Args:
        tokenizer: the model's.
        configs: the model's `generation_config` and `config`, whose `eos_token_id` are among the `ends`.
    """

    def __init__(self, tokenizer: Any, *configs: Any) -> None:
        self._tokenizer, self.size = tokenizer, len(tokenizer)
        tokenizer.model_max_length = 1 << 60  # documents are longer, and are cut here
        tokenizer.chat_template = tokenizer.chat_template or PLAIN
        known = (tokenizer.eos_token_id, tokenizer.sep_token_id, tokenizer.pad_token_id, self.size - 1)
        self.end = int(next(each for each in known if each is not None))
        ends = {self.end, *self._find_end_of_turn()}
        for config in configs:
            configured = getattr(config, "eos_token_id", None)
            ends.update([configured] if isinstance(configured, int) else configured or ())
        self.ends = frozenset(ends)

    def _find_end_of_turn(self) -> list[int]:
        """Return the special token with which the template closes an answer, if there is one."""
        try:
            text = self._written([Message("user", "Question"), Message(ANSWERS, "Answer")])
        except Exception:  # a template is a program, and may raise anything
            return []
        after = text.rpartition("Answer")[2].lstrip() if "Answer" in text else ""
        added = [each for each in self._tokenizer.get_added_vocab().items() if each[0].strip()]
        found = [(len(token), number) for token, number in added if after.startswith(token)]
        return [max(found)[1]] if found else []

    def encode(self, text: str) -> list[int]:
        return list(self._tokenizer(text)["input_ids"])

    def decode(self, tokens: Sequence[int]) -> str:
        return str(self._tokenizer.decode(list(tokens), skip_special_tokens=True))

    def chat(self, messages: Sequence[Message]) -> list[Piece]:
        """Return a chat; an answer is what the template adds to the question before it."""
        text, done, pieces = self._written(messages), 0, list[Piece]()
        for place, (role, _) in enumerate(messages):
            if role != ANSWERS:
                continue
            question, answered = self._written(messages[:place], True), self._written(messages[: place + 1])
            if text.startswith(answered) and answered.startswith(question) and len(question) >= done:
                pieces += [Piece(self._plain(text[done : len(question)]), False)]
                pieces += [Piece(self._plain(text[len(question) : len(answered)]), True)]
                done = len(answered)
        return [*pieces, Piece(self._plain(text[done:]), False)]

    def question(self, messages: Sequence[Message]) -> list[int]:
        return self._plain(self._written(messages, True))

    def _written(self, messages: Sequence[Message], asks: bool = False) -> str:
        given = [each._asdict() for each in messages]
        return str(self._tokenizer.apply_chat_template(given, tokenize=False, add_generation_prompt=asks))

    def _plain(self, text: str) -> list[int]:
        return list(self._tokenizer(text, add_special_tokens=False)["input_ids"]) if text else []

    def save_pretrained(self, folder: str) -> None:
        self._tokenizer.save_pretrained(folder)
