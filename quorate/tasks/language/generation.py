"""Texts that a language model writes: tokens one after the other, with keys and values of those before in memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, Protocol

import torch
from torch import Tensor

from quorate.core.prng import Rand
from quorate.tasks.language.generation_config import make_processor
from quorate.tasks.language.model import LanguageModel
from quorate.tasks.language.rows import Cache, Part, Rows
from quorate.tasks.language.tokens import Tokens

_AT_ONCE = 2048  # tokens of a prompt
_BEFORE = 8  # tokens, with which the first new ones are decoded: some begin with a blank only after others


@dataclass(frozen=True)
class Sampling:
    """How tokens are chosen.

    Args:
        max_tokens: how many, at most.
        temperature: 0 for the likeliest; the higher, the more surprising.
        top_p: only of the likeliest ones whose probabilities reach this sum.
        seed: of the random choice; equal seeds give equal texts.
        stop: texts that end it, and are left out.
    """

    max_tokens: int = 128
    temperature: float = 1.0
    top_p: float = 1.0
    seed: int = 0
    stop: Sequence[str] = ()


class Written(NamedTuple):
    """What is new in a text.

    Args:
        text: maybe "", as some characters take several tokens.
        tokens: number of all new ones.
        finish: why it has ended: "stop", at its end or a text of `stop`, or "length"; None until then.
    """

    text: str
    tokens: int
    finish: Literal["stop", "length"] | None


class Computer(Protocol):
    """What computes a model's logits: this machine, or several."""

    def logits(self, tokens: Tensor, rows: Sequence[Rows]) -> Tensor:
        """Return the logits (texts, tokens) of what follows texts, of which the last tokens are given."""

    def forget(self, text: int) -> None:
        """Free the memory of a text."""


class OneMachine:
    """A model, or some blocks of it, with the keys and values of the texts that it continues."""

    def __init__(self, model: LanguageModel) -> None:
        self._model, self._caches = model, dict[int, Cache]()
        self._device = next(model.parameters()).device

    def compute(self, x: Tensor, rows: Sequence[Rows], begin: int = 0, end: int | None = None) -> Tensor:
        """Compute some of the blocks; see `LanguageModel.compute`."""
        for text, start, _ in rows:
            if start == 0 or text not in self._caches:
                self._caches[text] = Cache()
        parts = [Part(self._caches[text] if text else None, start, count) for text, start, count in rows]
        with torch.inference_mode():
            return self._model.compute(x.to(self._device), parts, begin, end).float().cpu()

    def logits(self, tokens: Tensor, rows: Sequence[Rows]) -> Tensor:
        return self.compute(tokens, rows)

    def forget(self, text: int) -> None:
        self._caches.pop(text, None)


class Continuation:
    """A text that is being written. If the model can't see all of it, it sees the last tokens.

    Args:
        text: its number.

    Attributes:
        new: the tokens that the model has to see next.
    """

    def __init__(self, model: LanguageModel, text: int, prompt: Sequence[int], sampling: Sampling) -> None:
        self.text, self._sampling, self._model = text, sampling, model
        self._generator = Rand(sampling.seed).fold("generation").generator()
        self._written, self._count, self.over = list(prompt) or [model.tokens.end], 0, False
        config = model.generation_config
        self._process = None if config is None else make_processor(config, len(self._written), sampling.max_tokens)
        self._begin(len(self._written) if model.keeps_prompt and len(self._written) <= model.context else None)

    def _begin(self, seen: int | None = None) -> None:
        """Have the model see the last tokens of the text anew.

        Args:
            seen: their number; None: as many as leave room for new ones.
        """
        context, switch = self._model.context, self._model.rope_switch
        room = min(self._sampling.max_tokens - self._count, context // 2)
        self._start, self._rest = 0, self._written[-(seen or max(1, context - room)) :]
        self._go_on(max(_AT_ONCE, switch + 1) if switch is not None and len(self._rest) > switch else _AT_ONCE)

    def _go_on(self, count: int) -> None:
        self.new, self._rest = self._rest[:count], self._rest[count:]

    @property
    def rows(self) -> Rows:
        """The place of the new tokens."""
        return Rows(self.text, self._start, len(self.new))

    def add(self, logits: Tensor) -> int | None:
        """Return the next token, by the logits (tokens,) after the new ones; None in the middle of a long prompt."""
        self._start += len(self.new)
        if self._rest:
            self._go_on(_AT_ONCE)
            return None
        if self._process is not None:
            logits = self._process(self._written, logits)
        token = _chosen(logits, self._sampling, self._generator)
        self._written.append(token)
        self._count += 1
        self.new = [token]
        self.over = token in self._model.tokens.ends or self._count >= self._sampling.max_tokens
        if self._start >= self._model.context:
            self._begin()
        elif self._start == self._model.rope_switch:  # the keys in the cache are of no use any more
            self._begin(self._start + 1)
        return token


def tokens_after(model: LanguageModel, prompt: Sequence[int], sampling: Sampling) -> Iterator[int]:
    """Yield the tokens that follow a prompt, up to the one that ends the text."""
    computer, text = OneMachine(model), Continuation(model, 1, prompt, sampling)
    while not text.over:
        token = text.add(computer.logits(torch.tensor(text.new), [text.rows])[0])
        if token is not None:
            yield token


def _chosen(logits: Tensor, sampling: Sampling, generator: torch.Generator) -> int:
    if sampling.temperature <= 0:
        return int(logits.argmax())
    likely = (logits / sampling.temperature).softmax(dim=0)
    if sampling.top_p < 1:
        order = likely.sort(descending=True)
        before = order.values.cumsum(0) - order.values
        likely[order.indices[before >= sampling.top_p]] = 0
    return int(torch.multinomial(likely, 1, generator=generator))


def text_after(
    model: LanguageModel, prompt: Sequence[int], sampling: Sampling, tokens: Iterable[int] | None = None
) -> Iterator[Written]:
    """Yield the text that follows a prompt, piece by piece; the last one says why it has ended.

    Args:
        tokens: its tokens; None: they are computed here.
    """
    decoder, held, count = _Decoder(model.tokens, prompt), "", 0
    for token in tokens_after(model, prompt, sampling) if tokens is None else tokens:
        count += 1
        if token in model.tokens.ends:
            yield Written(held + decoder.rest(), count, "stop")
            return
        held += decoder.add(token)
        if found := [held.index(each) for each in sampling.stop if each in held]:
            yield Written(held[: min(found)], count, "stop")
            return
        sure = len(held) - _begun(held, sampling.stop)
        yield Written(held[:sure], count, None)
        held = held[sure:]
    yield Written(held + decoder.rest(), count, "length")


def _begun(text: str, stops: Sequence[str]) -> int:
    """Return how many of the last characters may begin a text that ends it."""
    longest = min(len(text), max(map(len, stops), default=1) - 1)
    return next((n for n in range(longest, 0, -1) if any(each.startswith(text[-n:]) for each in stops)), 0)


class _Decoder:
    """Decodes tokens one by one, as soon as their characters are complete."""

    def __init__(self, tokens: Tokens, prompt: Sequence[int]) -> None:
        self._tokens, self._written = tokens, list(prompt[-_BEFORE:])
        self._begin, self._done = 0, len(self._written)

    def add(self, token: int) -> str:
        """Return what a further token completes."""
        self._written.append(token)
        new = self._new()
        if not new or new.endswith("\ufffd"):
            return ""
        self._begin, self._done = self._done, len(self._written)
        return new

    def rest(self) -> str:
        """Return what is not complete."""
        return self._new()

    def _new(self) -> str:
        before = self._tokens.decode(self._written[self._begin : self._done])
        return self._tokens.decode(self._written[self._begin :])[len(before) :]
