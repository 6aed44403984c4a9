"""The settings of a recipe outside [task] that decide how the rows of a table are split."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple


class SplitOptions(NamedTuple):
    """The recipe settings that affect how a task splits its rows.

    Args:
        seed: The recipe's seed.
        held_out: The fraction of its rows on which each client of a federation is tested; 0 if the recipe sets none.
        separate_owners: Whether owners are separate sites, at which equal ids mean different people.
        is_old: Whether the run began before splits were stratified. Its test rows then depend only on the number of
            rows, features are fitted on all rows, and the inputs of a linear model are limited.
        overrides_test: Whether `held_out` also replaces a `test = 0.2` that the recipe states, as in version 0.4.
        before_0_6: Whether the run began with version 0.5 or earlier.
        only_evaluates: Whether nothing is trained, so that any task may have `test = 0`.
        before_0_8: Whether the run began with version 0.7 or earlier.
        before_0_10: Whether the run began with version 0.9 or earlier.
    """

    seed: int = 0
    held_out: float = 0.0
    separate_owners: bool = False
    is_old: bool = False
    overrides_test: bool = False
    before_0_6: bool = False
    only_evaluates: bool = False
    before_0_8: bool = False
    before_0_10: bool = False


_DEFAULT = SplitOptions()
_options = ContextVar("split_options", default=_DEFAULT)


def get_split_options() -> SplitOptions:
    """Return the options of the recipe whose task is being loaded; outside a recipe, the defaults."""
    return _options.get()


@contextmanager
def use_split_options(options: SplitOptions) -> Iterator[None]:
    """Apply options to the tasks that are loaded while the context lasts."""
    token = _options.set(options)
    try:
        yield
    finally:
        _options.reset(token)
