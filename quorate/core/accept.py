"""Reads the argument `accept`, which names the findings that a user intends, so that they stop nothing."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence

from quorate.core.errors import RecipeError, suggestion


def read_accepted(accept: object, known: Sequence[str]) -> frozenset[str]:
    """Return the accepted names, given as a collection or as a single name; raise `RecipeError` for an unknown one."""
    names = [accept] if isinstance(accept, str) else accept
    if not isinstance(names, Collection):
        raise RecipeError(f"`accept` must be a list of names, got {accept!r}", f"accept={json.dumps(known[:1])}")
    for name in names:
        if name not in known:
            raise RecipeError(f"`accept` has the unknown finding {name!r}", suggestion(str(name), known))
    return frozenset(names)
