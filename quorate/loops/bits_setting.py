"""The argument of `quorate.distributed` that asks for coded gradients."""

from __future__ import annotations

from quorate.core.errors import RecipeError
from quorate.exchange.coded.buckets import BITS


def read_bits(value: object, averages: bool) -> int:
    """Return the setting `bits`, or 0 for None, or raise a `RecipeError`.

    Args:
        averages: Whether the program always averages gradients.
    """
    if value is None:
        return 0
    if isinstance(value, bool) or not isinstance(value, int) or value not in BITS:
        raise RecipeError(f"`bits` is one of {', '.join(map(str, BITS))}; got {value!r}", "bits=2")
    if not averages:
        raise RecipeError(
            "`bits` fixes the code of gradients that are averaged in each step",
            'use "synchronous_sgd"; or leave out `bits`, which "auto" chooses itself',
        )
    return value
