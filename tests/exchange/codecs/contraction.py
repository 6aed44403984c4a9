"""Measures a codec's compression error, to compare it with the bounds that the codec states."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs import Codec, CollectiveCodec, meet_alone


@dataclass(frozen=True)
class Contraction:
    """The compression error of one update, relative to its squared norm.

    Args:
        measured: ||x - C(x)||^2 / ||x||^2, of one draw if C draws random numbers; 0 if x is 0.
        bound: the codec's upper bound of that ratio, or of its expectation if C draws random numbers; infinity if none
            is known.
        bell_shaped_bound: the upper bound for bell-shaped x; None if the codec states none.
    """

    measured: float
    bound: float
    bell_shaped_bound: float | None


def contraction(codec: Codec, x: Tensor, *, seed: int = 0) -> Contraction:
    """Measure a codec's relative compression error in its first step, and return it with the theoretical bounds.

    A codec C contracts if ||x - C(x)||^2 <= b ||x||^2 with b < 1 for every x: then error feedback around it converges
    (Stich, Cordonnier and Jaggi, "Sparsified SGD with memory", NeurIPS 2018, definition 2.1), at the rate of plain
    gradient descent after a time that grows like 1 / (1 - b)^2. Most gradients lose less than the worst case; where
    they are bell-shaped, there is a tighter bound for the largest entries. An unbiased codec multiplies the variance
    of a gradient by at most 1 + b; the mean over n workers divides what it adds by n.

    Args:
        x: a finite update (d,); it is not modified.
        seed: the seed of the codec's random numbers.

    Raises:
        QuorateError: if x is not one vector of finite numbers.

    Source: Shi, Chu, Cheung and See, "Understanding top-k sparsification in distributed deep learning", 2019, for
        `bell_shaped_bound`; each codec states that of its `bound`.
    """
    if x.dim() != 1 or not torch.isfinite(x).all():
        raise QuorateError(f"contraction needs finite numbers of shape (d,), got {list(x.shape)}", "x.flatten()")
    at, state = StepContext(0, 0, 1, Rand(seed)), codec.init(x)
    if isinstance(codec, CollectiveCodec):
        decoded, _, _ = meet_alone(codec, x.clone(), state, at)
    else:
        head, side, _ = codec.encode(x.clone(), state, at)
        decoded = codec.decode(head, side, x, at)
    norm = float(torch.linalg.vector_norm(x, dtype=torch.float64))
    error = float(torch.linalg.vector_norm(decoded - x, dtype=torch.float64))
    bell_shaped = getattr(codec, "bell_shaped_bound", None)
    return Contraction(
        (error / norm) ** 2 if norm else 0.0, codec.bound(len(x)), bell_shaped(len(x)) if bell_shaped else None
    )
