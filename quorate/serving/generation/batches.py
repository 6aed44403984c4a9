"""Continuous batching: all texts that are under way share each step, and new ones join between two steps.

Source: Yu et al., "Orca: a distributed serving system for transformer-based generative models", OSDI 2022, section 3.1
(iteration-level scheduling).
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterator, Sequence
from queue import SimpleQueue

import torch

from quorate.core.errors import QuorateError, RunError
from quorate.core.registry import short
from quorate.network.background import start_thread
from quorate.tasks.language.generation import Computer, Continuation, Sampling
from quorate.tasks.language.model import LanguageModel


class _Asked:
    """A text that somebody waits for."""

    def __init__(self, text: Continuation) -> None:
        self.text, self.tokens, self.left = text, SimpleQueue[int | QuorateError | None](), False


class _Tokens(Iterator[int]):
    """The tokens of a text, which is written on only while somebody may read them."""

    def __init__(self, asked: _Asked) -> None:
        self._asked = asked

    def __next__(self) -> int:
        found = self._asked.tokens.get()
        if isinstance(found, QuorateError):
            raise found
        if found is None:
            raise StopIteration
        return found

    def __del__(self) -> None:
        self._asked.left = True


class Batches:
    """Writes texts; threads may share it.

    Args:
        most: texts that share a step; 1: each is computed alone, so that its last bits don't depend on others.
    """

    def __init__(self, model: LanguageModel, computer: Computer, most: int = 32) -> None:
        self._model, self._computer, self._most = model, computer, most
        self._waiting, self._under_way = deque[_Asked](), list[_Asked]()
        self._changed, self._closed, self._count = threading.Condition(), False, 0
        self._thread = start_thread(self._work, "text generation")

    def tokens_after(self, prompt: Sequence[int], sampling: Sampling) -> Iterator[int]:
        """Return the tokens that follow a prompt, up to the one that ends the text; they are computed from now on.

        Raises:
            QuorateError: while they are read, if the model fails.
        """
        with self._changed:
            if self._closed:
                raise RunError("the server is stopping")
            self._count += 1
            asked = _Asked(Continuation(self._model, self._count, prompt, sampling))
            self._waiting.append(asked)
            self._changed.notify()
        return _Tokens(asked)

    def close(self) -> None:
        """End what is under way."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        self._thread.join()

    def _work(self) -> None:
        while True:
            with self._changed:
                while not (self._waiting or self._under_way or self._closed):
                    self._changed.wait()
                if self._closed:
                    break
                joins = self._waiting.popleft() if self._waiting and len(self._under_way) < self._most else None
            if joins is not None:
                self._under_way.append(joins)
            for together in self._steps():
                self._step(together)
            for each in [each for each in self._under_way if each.text.over or each.left]:
                self._under_way.remove(each)
                self._computer.forget(each.text.text)
        for each in (*self._waiting, *self._under_way):
            each.tokens.put(RunError("the server is stopping"))

    def _steps(self) -> list[list[_Asked]]:
        """Return the texts that share a step; prompts are computed alone, so that they don't depend on others."""
        prompts = [[each] for each in self._under_way if len(each.text.new) > 1]
        others = [each for each in self._under_way if len(each.text.new) == 1]
        return [*prompts, *([others] if others else [])]

    def _step(self, asked: Sequence[_Asked]) -> None:
        """Compute the next token of some texts."""
        live = [each for each in asked if not (each.text.over or each.left)]
        if not live:
            return
        tokens = torch.tensor([token for each in live for token in each.text.new])
        try:
            logits = self._computer.logits(tokens, [each.text.rows for each in live])
            found = [each.text.add(row) for each, row in zip(live, logits, strict=True)]
        except Exception as error:
            problem = error if isinstance(error, QuorateError) else RunError(f"the model failed: {short(error)}")
            for each in live:
                each.text.over = True
                each.tokens.put(problem)
            return
        for each, token in zip(live, found, strict=True):
            if token is not None:
                each.tokens.put(token)
            if each.text.over:
                each.tokens.put(None)
