"""Lengthens a model's passes by sleeping, as if a GPU computed a larger model."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor, nn

_SHORTEST_SLEEP = 1e-3  # seconds; shorter ones are added to the next
_SCHEDULER = Path("/proc/thread-self/schedstat")


def _read_queued_seconds() -> float:
    """Return how long this thread has waited for a core, or 0 if the kernel does not say."""
    return int(_SCHEDULER.read_text().split()[1]) / 1e9 if _SCHEDULER.exists() else 0.0


class _Calls:
    """Notices the forward passes that a model's layers really make; `split_work` answers a repeated one from memory.

    It keeps no count, since a model whose calls are counted gets all of them.
    """

    def __init__(self, model: nn.Module) -> None:
        self.last = object()
        for each in model.modules():
            if next(each.parameters(recurse=False), None) is not None:
                each.register_forward_pre_hook(self._note)

    def _note(self, *_: Any) -> None:
        self.last = object()


def pad_before_backward(model: nn.Module, compute_loss: Callable[..., Tensor], seconds: float) -> Callable[..., Tensor]:
    """Return a loss function whose passes take some seconds. All sleep comes before the first gradient."""
    calls = _Calls(model)

    def compute(*arguments: Any) -> Tensor:
        last = calls.last
        began = time.thread_time()
        loss = compute_loss(*arguments)
        spare = max(0.0, seconds - 3 * (time.thread_time() - began))  # the backward pass takes twice as long
        time.sleep(spare / 3 * (calls.last is not last))
        loss.register_hook(lambda _: time.sleep(2 * spare / 3))
        return loss

    return compute if seconds else compute_loss


class Padding:
    """Makes each micro-batch take some seconds: a third in the forward pass, and two thirds in the backward pass.

    The backward pass sleeps before each trained parameter gets its gradient, in proportion to its size. An embedding
    gets no share, since it only looks up rows; a share would give the other gradients a head start that they lack on a
    GPU. Frozen layers get none either: an adapter stands for the layer that it adapts.

    The model's own computing is part of these seconds. So is the wait for a core that other workers use, since a real
    worker has its own. What the hooks of DDP or Quorate compute is added.
    """

    def __init__(self, model: nn.Module, seconds: float) -> None:
        self._seconds = seconds
        self._calls = _Calls(model)
        self._spare = 0.0  # of this micro-batch, beside the model's computing
        self._owed = 0.0
        self._queued = 0.0
        tables = {each.weight for each in model.modules() if isinstance(each, nn.Embedding)}
        multiplied = [each for each in model.parameters() if each not in tables]
        weights = [each for each in multiplied if each.requires_grad]
        total = sum(each.numel() for each in weights)
        # The backward pass computes twice as much as the forward pass, but only as much in a frozen layer.
        self._over_forward = 2 + total / max(1, sum(each.numel() for each in multiplied))
        for each in weights if seconds else ():
            each.register_hook(partial(self._sleep, 2 / 3 * each.numel() / total))

    def forward(self, compute_loss: Callable[..., Tensor], *arguments: Any, **settings: Any) -> Tensor:
        """Return the result of a forward pass, after its share of the padding."""
        if not self._seconds:
            return compute_loss(*arguments, **settings)
        self._owed = max(0.0, self._owed)
        self._queued = _read_queued_seconds()
        last = self._calls.last
        began = time.thread_time()
        loss = compute_loss(*arguments, **settings)
        if self._calls.last is last:
            return loss
        computed = self._over_forward * (time.thread_time() - began)
        self._spare = max(0.0, self._seconds - computed)
        self._sleep(1 / 3)
        return loss

    def _sleep(self, share: float, _gradient: Tensor | None = None) -> None:
        self._owed += share * self._spare
        if self._owed < _SHORTEST_SLEEP:
            return
        self._owed -= _read_queued_seconds() - self._queued
        began = time.perf_counter()
        time.sleep(max(0.0, self._owed))
        self._owed -= time.perf_counter() - began
        self._queued = _read_queued_seconds()
