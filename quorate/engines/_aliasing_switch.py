"""The environment variable that turns on `check_aliasing` in all simulations, also those of child processes."""

from __future__ import annotations

import os

SWITCH = "QUORATE_CHECK_ALIASING"


def always_checks_aliasing() -> bool:
    """Return whether simulations are checked whatever their recipes say. Their results stay the same."""
    return os.environ.get(SWITCH) == "1"
