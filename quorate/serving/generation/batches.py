"""Continuous batching: all texts in progress share each decoding step, and new ones join between two steps.

Source: Yu et al., "Orca: a distributed serving system for transformer-based generative models", OSDI 2022, section 3.1
(iteration-level scheduling).
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue

import torch

from quorate.core.errors import QuorateError, RunError
from quorate.core.registry import short
from quorate.network.background import start_thread
from quorate.tasks.language.generation import Computer, Continuation, Sampling
from quorate.tasks.language.model import LanguageModel

_CHECK_EVERY = 0.05  # seconds of waiting for a token, after which the reader checks whether it is still wanted


class Stopping(RunError):
    """A text is not finished, because the server is stopping."""

    def __init__(self, problem: str = "the server is stopping", hint: str | None = None) -> None:
        """Create the error for a text that is left unfinished because the server is stopping."""
        super().__init__(problem, hint)


class _GenerationRequest:
    """A requested text, and the queue through which its tokens reach the reader.

    Attributes:
        is_alone: Whether the text is computed on its own from now on, because a batched step with it has failed.
    """

    def __init__(self, text: Continuation) -> None:
        self.text, self.tokens, self.left = text, SimpleQueue[int | QuorateError | None](), False
        self.is_alone = False


class TokenStream(Iterator[int]):
    """An iterator over the tokens of a text; generation stops when the stream is closed or garbage-collected.

    Attributes:
        text: The text, which has the scores of all tokens that were read.
        read: The tokens that were read.
    """

    def __init__(self, asked: _GenerationRequest, check: Callable[[], None]) -> None:
        self._asked, self._check, self.text, self.read = asked, check, asked.text, list[int]()

    def __next__(self) -> int:
        """Wait for the next generated token and return it; raise the error if generation has failed."""
        while not self._asked.left:
            self._check()
            with suppress(Empty):
                found = self._asked.tokens.get(timeout=_CHECK_EVERY)
                if isinstance(found, int):
                    self.read.append(found)
                    return found
                self.close()
                if found is not None:
                    raise found
        raise StopIteration

    def close(self) -> None:
        """Stop computing the text."""
        self._asked.left = True

    def __del__(self) -> None:
        self.close()


class Batches:
    """Generates texts with continuous batching on a background thread; it is thread-safe.

    Args:
        most: maximum number of texts in one step; with 1, each is computed alone, so that its result is bit-identical
            whatever else is running.
    """

    def __init__(self, model: LanguageModel, computer: Computer, most: int = 32) -> None:
        """Start the background thread that generates up to `most` texts at once by continuous batching."""
        self._model, self._computer, self.most = model, computer, most
        self._waiting, self._under_way = deque[_GenerationRequest](), list[_GenerationRequest]()
        self._changed, self._closed, self._count = threading.Condition(), False, 0
        self._thread = start_thread(self._run_scheduler, "text generation")

    def generate(
        self, prompt: Sequence[int], sampling: Sampling, check: Callable[[], None] = lambda: None
    ) -> TokenStream:
        """Start generating from a prompt, and return the stream of its tokens, up to the one that ends the text.

        Args:
            check: A function that is called repeatedly while the tokens are read; it may raise to stop the reading.

        Raises:
            QuorateError: while they are read, if the model fails.
        """
        with self._changed:
            if self._closed:
                raise Stopping
            self._count += 1
            asked = _GenerationRequest(Continuation(self._model, self._count, prompt, sampling))
            if asked.text.over:
                asked.tokens.put(None)
            else:
                self._waiting.append(asked)
                self._changed.notify()
        return TokenStream(asked, check)

    def close(self) -> None:
        """Stop the generation thread; unfinished texts end with `Stopping`."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        self._thread.join()

    def _run_scheduler(self) -> None:
        """Admit waiting texts and run decoding steps until the batcher is closed."""
        while True:
            with self._changed:
                while not (self._waiting or self._under_way or self._closed):
                    self._changed.wait()
                if self._closed:
                    break
                while self._waiting and self._waiting[0].left:
                    self._waiting.popleft()
                joins = self._waiting.popleft() if self._waiting and len(self._under_way) < self.most else None
            if joins is not None:
                self._under_way.append(joins)
            for together in self._group_into_steps():
                self._step(together)
            for each in [each for each in self._under_way if each.text.over or each.left]:
                self._under_way.remove(each)
                self._computer.forget(each.text.text)
        for each in (*self._waiting, *self._under_way):
            each.tokens.put(Stopping())

    def _group_into_steps(self) -> list[list[_GenerationRequest]]:
        """Group the active texts into batches; prompts are computed alone, so that they don't depend on other texts."""
        alone = [[each] for each in self._under_way if len(each.text.new) > 1 or each.is_alone]
        others = [each for each in self._under_way if len(each.text.new) == 1 and not each.is_alone]
        return [*alone, *([others] if others else [])]

    def _step(self, asked: Sequence[_GenerationRequest]) -> None:
        """Compute the next token of some texts; a failure ends only the text that has caused it."""
        live = [each for each in asked if not (each.text.over or each.left)]
        if not live:
            return
        try:
            if len(live) == 1:
                logits = [live[0].text.compute(self._computer)]
            else:
                tokens = torch.tensor([token for each in live for token in each.text.new])
                logits = list(self._computer.logits(tokens, [each.text.rows for each in live]))
        except Exception as error:
            for each in live:
                if len(live) == 1:
                    _fail(each, error)
                else:  # any of them may be the cause
                    each.is_alone = True
                    each.text.restart()
            return
        for each, its in zip(live, logits, strict=True):
            try:
                token = each.text.add(its)
            except Exception as error:
                _fail(each, error)
                continue
            if token is not None:
                each.tokens.put(token)
            if each.text.over:
                each.tokens.put(None)


def _fail(asked: _GenerationRequest, error: Exception) -> None:
    """End a text, and pass the error to its reader."""
    asked.text.over = True
    asked.tokens.put(error if isinstance(error, QuorateError) else RunError(f"the model failed: {short(error)}"))
