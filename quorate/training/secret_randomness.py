"""Random numbers for a real client's own code, which may use them as privacy noise."""

from __future__ import annotations

import random
import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import numpy as np
import torch

from quorate.core.global_generators import RandomState, seed_temporarily
from quorate.core.torch_internals import TWISTER_WORDS, set_twister_words

REPEATABLE = "QUORATE_REPEATABLE"
"""The environment variable that is 1 if a client's own code draws a simulation's random numbers."""


@contextmanager
def randomize_generators() -> Iterator[None]:
    """Give the generators of torch, NumPy and Python secret states, and restore the previous ones on exit.

    A secret seed would not do: torch's CPU generator uses only 32 bits of it, and a server could try them all.
    """
    devices = ["cpu"]
    if torch.cuda.is_available():
        devices += [f"cuda:{number}" for number in range(torch.cuda.device_count())]
    if torch.backends.mps.is_available():
        devices.append("mps")
    with ExitStack() as stack:
        stack.callback(RandomState().restore)
        for device in devices:
            stack.enter_context(seed_temporarily(secrets.randbits(64), device))
        set_twister_words(torch.default_generator, torch.from_numpy(_draw_words()))
        np.random.seed(_draw_words())
        random.seed(secrets.randbits(256))
        yield


def _draw_words() -> np.ndarray:
    """Return a whole state of a Mersenne Twister from the operating system, as int64."""
    return np.frombuffer(secrets.token_bytes(4 * TWISTER_WORDS), dtype=np.uint32).astype(np.int64)
