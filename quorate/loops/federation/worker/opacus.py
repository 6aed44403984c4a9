"""Keeps the guarantee of a script with Opacus: all that leaves the worker follows from its noisy steps.

A raised rate, the merges and the codecs only process those steps further, so they change no epsilon.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch

from quorate.core.errors import QuorateError
from quorate.core.torch_internals import TWISTER_WORDS, set_twister_words
from quorate.loops.script import search
from quorate.loops.script.hooks import replace_methods
from quorate.loops.step.watched import WatchedScript
from quorate.training.miniature import list_parameters

NOTICE = (
    "Opacus: only the noisy steps leave this worker, and no logged value, batch size or checksum of a batch. Its noise"
    " and batches come from secret seeds. The server still sees how long the steps take, which epsilon does not cover"
)


def make_secret_generator(device: torch.device) -> torch.Generator:
    """Return a generator that nobody can predict from the script."""
    generator = torch.Generator(device).manual_seed(secrets.randbits(64))
    if device.type == "cpu":  # which takes only 32 bits of a seed, and anybody can try those
        words = torch.tensor([secrets.randbits(32) for _ in range(TWISTER_WORDS)], device="cpu")
        set_twister_words(generator, words)
    return generator


def require_known_wrapper(script: WatchedScript) -> None:
    """Raise if Opacus works on some parameters, but the loop does not have its optimizer for all of them."""
    has_opacus = any(hasattr(each, "summed_grad") for each in script.model.parameters())
    if (has_opacus or any(script.noisy_optimizers)) and not all(script.noisy_optimizers):
        raise QuorateError(
            "the model is trained with Opacus, but the loop has an optimizer that adds no noise",
            "call `make_private` before the `with`, and pass only the optimizers that it returns",
        )


class NoisySteps:
    """Watches Opacus's optimizers until `stack` is closed."""

    def __init__(self, script: WatchedScript, samplers: Iterable[Any], stack: ExitStack) -> None:
        self._noisy: set[int] = set()
        self.pay: Callable[[Any], None] = lambda optimizer: None
        """Records an optimizer's step before it gets its noise."""
        is_secure = any(each.secure_mode for each in script.noisy_optimizers)  # with generators of its own
        for number, optimizer in enumerate(script.noisy_optimizers):
            stack.enter_context(
                replace_methods(optimizer, add_noise=partial(self._add_noise, number, optimizer, optimizer.add_noise))
            )
            # With the script's seed, the server could subtract the noise, and a restarted worker would repeat it.
            if not is_secure:
                optimizer.generator = make_secret_generator(list_parameters(optimizer)[0].device)
        for sampler in () if is_secure else (*samplers, *search.find_samplers()):
            if hasattr(sampler, "sample_rate") or isinstance(sampler, torch.utils.data.RandomSampler):
                sampler.generator = make_secret_generator(torch.device("cpu"))

    def _add_noise(self, number: int, optimizer: Any, add_noise: Callable[[], None]) -> None:
        self.pay(optimizer)
        add_noise()
        self._noisy.add(number)

    def require_noise(self, number: int) -> None:
        """Raise unless Opacus has added its noise for the update that begins."""
        if number not in self._noisy:
            raise QuorateError(
                "the optimizer steps without Opacus's noise, or a `GradScaler` has skipped its step, which the server"
                " would see",
                "call `step()` of the optimizer that `make_private` returns; for mixed precision, use bfloat16",
            )
        self._noisy.remove(number)
