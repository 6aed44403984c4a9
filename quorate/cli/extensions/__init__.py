"""Extensions that a flag adds to a general command: a file named after the flag, with a function of that name."""

from __future__ import annotations

from typing import Any

from quorate.core import registry


def extension(flag: str) -> Any:
    """Return the function that implements a flag."""
    return registry.load_component(__name__, flag)
