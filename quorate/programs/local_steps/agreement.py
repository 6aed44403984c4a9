"""Measures the agreement of the workers' encoded changes."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from quorate.core.messages import Message
from quorate.core.prng import StepContext
from quorate.programs.local_steps.change_buckets import ChangeBucket
from quorate.programs.scaling.measure import measure_samples


def measure_agreement(
    bucket: ChangeBucket, terms: Sequence[tuple[Message, float, StepContext]], is_unsigned: bool = False
) -> Tensor:
    """Return the result (2,) of `measure_samples` for a bucket.

    Args:
        terms: The workers' changes, each with its weight and the context of its encoding.
        is_unsigned: Whether a change that is opposite to the first one agrees with it.
    """
    rows, stride = bucket.sample(terms)
    # A length is compared with earlier ones, so it needs the same blocks. One layer's may be far longer than the rest.
    fixed = rows if stride == 1 else bucket.sample(terms, is_fixed=True)[0]
    rows, fixed = torch.cat([rows, fixed], 1).cpu().double().split([rows.shape[1], fixed.shape[1]], 1)
    if is_unsigned:
        rows = torch.where((rows @ rows[0] < 0)[:, None], -rows, rows)
    weights = [weight for _, weight, _ in terms]
    result = measure_samples(rows, weights, stride)
    if stride > 1 and result[1] and (square := measure_samples(fixed, weights, stride)[1]):
        result *= square / result[1]
    return result
