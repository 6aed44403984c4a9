"""Autoregressive text generation with a language model, using a key-value cache."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Literal, NamedTuple, Protocol

import torch
from torch import Tensor

from quorate.core.devices import find_device
from quorate.core.errors import RunError
from quorate.core.precision import use_precision
from quorate.core.prng import Rand
from quorate.tasks.language.generation_config import make_processor
from quorate.tasks.language.model import LanguageModel
from quorate.tasks.language.rows import Cache, Part, Rows
from quorate.tasks.language.sampling import Sampling as Sampling
from quorate.tasks.language.sampling import Score, choose_token, penalize_occurrences, penalize_repetition, score_tokens

_AT_ONCE = 2048  # tokens of a prompt
_SCORED_AT_ONCE = 256  # tokens of a prompt whose logits are all needed
_BEFORE = 8  # prompt tokens used as context for decoding: some tokens get a leading space only after others


class Written(NamedTuple):
    """One streamed chunk of generated text.

    Args:
        text: the new text; it may be "", as some characters take several tokens.
        tokens: total number of tokens generated so far.
        finish: why generation ended: "stop" (an end token or a stop text) or "length"; None while it continues.
    """

    text: str
    tokens: int
    finish: Literal["stop", "length"] | None


class Computer(Protocol):
    """A backend that computes a model's logits, on this machine or on several."""

    def logits(self, tokens: Tensor, rows: Sequence[Rows]) -> Tensor:
        """Feed each text's new tokens, and return the next-token logits (texts, vocabulary)."""

    def all_logits(self, tokens: Tensor, rows: Rows) -> Tensor:
        """Return the logits (n, vocabulary) after each of the last n tokens of one text."""

    def forget(self, text: int) -> None:
        """Free the key-value cache of the text with this id."""


class OneMachine:
    """Runs a model, or some of its blocks, locally, with a key-value cache for each text."""

    def __init__(self, model: LanguageModel) -> None:
        """Wrap a language model for local generation, initially without any key-value caches."""
        self._model, self._caches = model, dict[int, Cache]()
        self._device = next(model.parameters()).device

    def compute(
        self, x: Tensor, rows: Sequence[Rows], begin: int = 0, end: int | None = None, outputs: int = 1
    ) -> Tensor:
        """Run the blocks from `begin` to `end`; see `LanguageModel.compute` and `Part.outputs`.

        The blocks are run on new tokens or activations. The result is on the CPU, from where it can be sent.
        """
        return self.compute_on_device(x, rows, begin, end, outputs).cpu()

    def compute_on_device(
        self, x: Tensor, rows: Sequence[Rows], begin: int = 0, end: int | None = None, outputs: int = 1
    ) -> Tensor:
        """Run blocks like `compute`, but leave the result on the model's device."""
        for text, start, _ in rows:
            if start == 0 or text not in self._caches:
                self._caches[text] = Cache()
        parts = [Part(self._caches[text] if text else None, start, count, outputs) for text, start, count in rows]
        with torch.inference_mode(), use_precision(self._model.precision, self._device):
            return self._model.compute(x.to(self._device), parts, begin, end).float()

    def logits(self, tokens: Tensor, rows: Sequence[Rows]) -> Tensor:
        """Feed each text's new tokens to the model, and return the next-token logits (texts, vocabulary)."""
        return self.compute_on_device(tokens, rows)

    def all_logits(self, tokens: Tensor, rows: Rows) -> Tensor:
        """Feed one text's n new tokens to the model, and return the logits (n, vocabulary) after each token."""
        return self.compute_on_device(tokens, [rows], outputs=rows.tokens)

    def forget(self, text: int) -> None:
        """Free the key-value cache of the text with this id."""
        self._caches.pop(text, None)


class Continuation:
    """The state of one text's generation. If the text outgrows the context, the model sees only its last tokens.

    Args:
        text: the text's id.

    Attributes:
        new: the tokens that the model has to see next.
        scores: The scores of the new tokens, if `sampling.logprobs` is set.
        prompt_scores: The scores of the prompt's tokens but the first, if `sampling.scores_prompt` is set.
        first_cut: The number of new tokens that were chosen before the model lost sight of the text's beginning; None
            as long as it sees all.

    Raises:
        ValueError: if a prompt is to be scored that is longer than the context.
    """

    def __init__(self, model: LanguageModel, text: int, prompt: Sequence[int], sampling: Sampling) -> None:
        """Set up the random generator, logits processing and initial context for generating after `prompt`."""
        self.text, self._sampling, self._model = text, sampling, model
        self._device = find_device(model)
        self._generator = Rand(sampling.seed).fold("generation").generator(self._device)
        self._written, self._count = list(prompt) or [model.tokens.end], 0
        self.over = sampling.max_tokens == 0 and not sampling.scores_prompt
        self.scores, self.prompt_scores = list[Score](), list[Score]()
        self.first_cut: int | None = None
        config, self._penalty = model.generation_config, sampling.repetition_penalty
        if config is not None and self._penalty is not None:  # it replaces the model's own
            config = copy.copy(config)
            config.repetition_penalty, self._penalty = self._penalty, None
        self._process = None
        if config is not None:
            self._process = make_processor(config, len(self._written), sampling.max_tokens, self._device)
        fits = len(self._written) <= model.context
        if sampling.scores_prompt and not fits:
            raise ValueError(f"a prompt of {len(prompt)} tokens can't be scored in a context of {model.context}")
        keeps_prompt = model.keeps_prompt or sampling.scores_prompt or sampling.logprobs is not None
        self._restart_context(len(self._written) if keeps_prompt and fits else None)

    def _restart_context(self, seen: int | None = None) -> None:
        """Restart the key-value cache, and queue the text's last tokens to be fed to the model again.

        Args:
            seen: number of tokens to feed; None: as many as leave room for new ones.
        """
        context, switch = self._model.context, self._model.rope_switch
        room = min(self._sampling.max_tokens - self._count, context // 2)
        self._start, self._rest = 0, self._written[-(seen or max(1, context - room)) :]
        if len(self._rest) < len(self._written) and self.first_cut is None:
            self.first_cut = self._count
        self._take_next_chunk(switch + 1 if switch is not None and len(self._rest) > switch else 0)

    def _take_next_chunk(self, least: int = 0) -> None:
        """Move the next chunk of queued tokens, at least `least` of them if available, into `new`."""
        count = max(least, _SCORED_AT_ONCE if self._scores_prompt else _AT_ONCE)
        self.new, self._rest = self._rest[:count], self._rest[count:]

    def restart(self) -> None:
        """Schedule the key-value cache for recomputation, since a failed step may have left it incomplete."""
        if self._scores_prompt:
            self.prompt_scores.clear()
        self._restart_context(self._start + len(self.new) + len(self._rest))

    @property
    def _scores_prompt(self) -> bool:
        """Whether scores of the prompt's tokens are requested and no token has been generated yet."""
        return self._sampling.scores_prompt and not self._count

    @property
    def rows(self) -> Rows:
        """The text id, start position and count of the tokens to feed next."""
        return Rows(self.text, self._start, len(self.new))

    def compute(self, computer: Computer) -> Tensor:
        """Compute the logits that `add` needs for this text alone, without batching."""
        if self._scores_prompt:
            return computer.all_logits(torch.tensor(self.new), self.rows)
        return computer.logits(torch.tensor(self.new), [self.rows])[0]

    def add(self, logits: Tensor) -> int | None:
        """Sample, append and return the next token; None in the middle of a long prompt, or if no token is wanted.

        Args:
            logits: The logits (vocabulary,) after the new tokens; of a prompt that is scored, those after each of
                them, (n, vocabulary).

        Raises:
            RunError: if the logits are not finite.
        """
        every = logits.reshape(-1, logits.shape[-1]).to(self._device)
        sampling = self._sampling
        if not every.amax(dim=1).isfinite().all():
            hint = "its training may have diverged"
            if self._model.precision == "float16":
                hint = "float16 may have overflowed: try --precision bfloat16"
            raise RunError("the model's logits are NaN or infinite", hint)
        if self._scores_prompt and (targets := self._written[self._start + 1 : self._start + 1 + len(self.new)]):
            self.prompt_scores += score_tokens(every[: len(targets)], targets, sampling.logprobs or 0)
        self._start += len(self.new)
        if self._rest:
            self._take_next_chunk()
            return None
        if sampling.max_tokens == 0:
            self.over = True
            return None
        token = choose_token(self._apply_penalties(every[-1]), sampling, self._generator)
        if sampling.logprobs is not None:
            self.scores += score_tokens(every[-1:], [token], sampling.logprobs)
        self._written.append(token)
        self._count += 1
        self.new = [token]
        self.over = token in self._model.tokens.ends or self._count >= sampling.max_tokens
        if self._start >= self._model.context:
            self._restart_context()
        elif self._start == self._model.rope_switch:  # the keys in the cache are of no use any more
            self._restart_context(self._start + 1)
        return token

    def _apply_penalties(self, logits: Tensor) -> Tensor:
        """Apply the model's logits processors, then the penalties for repeated tokens, to next-token logits."""
        if self._process is not None:
            logits = self._process(self._written, logits)
        if self._penalty is not None:
            logits = penalize_repetition(logits, self._written, self._penalty)
        return penalize_occurrences(logits, self._written[len(self._written) - self._count :], self._sampling)


def generate_tokens(model: LanguageModel, prompt: Sequence[int], sampling: Sampling) -> Iterator[int]:
    """Generate and yield the tokens that follow a prompt, up to an end token or the token limit."""
    computer, text = OneMachine(model), Continuation(model, 1, prompt, sampling)
    while not text.over:
        token = text.add(text.compute(computer))
        if token is not None:
            yield token


def generate_text(
    model: LanguageModel, prompt: Sequence[int], sampling: Sampling, tokens: Iterable[int] | None = None
) -> Iterator[Written]:
    """Generate the text that follows a prompt, and yield it in chunks; the last chunk says why it ended.

    Args:
        tokens: already generated tokens to decode; None: generate them here.
    """
    decoder, held, count = Decoder(model.tokens.decode, prompt), "", 0
    for token in generate_tokens(model, prompt, sampling) if tokens is None else tokens:
        count += 1
        if token in model.tokens.ends or (sampling.stop and _is_special_stop(model, token, sampling.stop)):
            yield Written(held + decoder.rest(), count, "stop")
            return
        held += decoder.add(token)
        if found := [held.index(each) for each in sampling.stop if each in held]:
            yield Written(held[: min(found)], count, "stop")
            return
        sure = len(held) - _partial_stop_length(held, sampling.stop)
        yield Written(held[:sure], count, None)
        held = held[sure:]
    yield Written(held + decoder.rest(), count, "length")


def _is_special_stop(model: LanguageModel, token: int, stops: Sequence[str]) -> bool:
    """Return whether a stop text names a special token, which the decoded text does not show."""
    return model.tokens.spell([token]) in stops and not model.tokens.decode([token])


def _partial_stop_length(text: str, stops: Sequence[str]) -> int:
    """Return the length of the text's longest suffix that could be the beginning of a stop text."""
    longest = min(len(text), max(map(len, stops), default=1) - 1)
    return next((n for n in range(longest, 0, -1) if any(each.startswith(text[-n:]) for each in stops)), 0)


class Decoder:
    """Decodes the tokens after a prompt one by one, as soon as their characters are complete."""

    def __init__(self, decode: Callable[[Sequence[int]], str], prompt: Sequence[int]) -> None:
        """Start incremental detokenization, keeping the prompt's last tokens as context for `decode`."""
        self._decode, self._written = decode, list(prompt[-_BEFORE:])
        self._begin, self._done = 0, len(self._written)

    def add(self, token: int) -> str:
        """Append a token, and return the newly completed text; "" while a character is incomplete."""
        self._written.append(token)
        new = self._decode_pending()
        if not new or new.endswith("\ufffd"):
            return ""
        self._begin, self._done = self._done, len(self._written)
        return new

    def rest(self) -> str:
        """Return the remaining text that `add` has held back as incomplete."""
        return self._decode_pending()

    def _decode_pending(self) -> str:
        """Decode the tokens that have not been returned as text yet."""
        before = self._decode(self._written[self._begin : self._done])
        return self._decode(self._written[self._begin :])[len(before) :]
