"""Tells the checks that later versions have added whether a table is read for a run that began without them."""

from __future__ import annotations

from quorate.tasks.common.split_options import get_split_options
from quorate.tasks.readers.old_reading import is_old_reading


def began_before_0_5() -> bool:
    """Return whether the run whose task is being loaded began with version 0.4 or earlier."""
    options = get_split_options()
    return is_old_reading() or options.is_old or options.overrides_test


def began_before_0_6() -> bool:
    """Return whether the run whose task is being loaded began with version 0.5 or earlier."""
    return began_before_0_5() or get_split_options().before_0_6


def began_before_0_8() -> bool:
    """Return whether the run whose task is being loaded began with version 0.7 or earlier."""
    return began_before_0_6() or get_split_options().before_0_8


def began_before_0_10() -> bool:
    """Return whether the run whose task is being loaded began with version 0.9 or earlier."""
    return began_before_0_8() or get_split_options().before_0_10
