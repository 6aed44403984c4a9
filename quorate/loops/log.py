"""`quorate.log`, by which a script tells a federation's server its loss and other numbers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from numbers import Real
from typing import Any

import numpy as np
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.warning_kinds import Expense
from quorate.loops.script_warnings import warn_in_script

_LONGEST_NAME = 64
_DROPPED: set[str] = set()  # the names of frameworks' values that have had a warning
RECEIVERS: list[Callable[[Mapping[str, float | Tensor]], None]] = []
"""Those of the loops that are open in a federation."""


def log(values: Mapping[str, Any] | None = None, /, **named: Any) -> None:
    """Report numbers to the server of a federation, which shows their means for the run and for each worker.

    A value that is not logged at every step, such as a validation loss, replaces the earlier one.
    It does nothing outside a federation. A tensor is read only when a report leaves, so a GPU is not waited for.

    Args:
        values: Numbers, or tensors with one element, by name; likewise the keyword arguments.

    Raises:
        QuorateError: If a name is not 1 to 64 printable characters, or a value is no single number.

    Example:
        >>> loss = nn.Linear(1, 1)(torch.ones(1)).square().mean()
        >>> quorate.log(loss=loss)
        >>> quorate.log({"validation/accuracy": 0.93})
    """
    given = {**(values or {}), **named}
    for name, value in given.items():
        if not is_name(name):
            raise QuorateError(
                f"`quorate.log` can't use the name {name!r}", f"1 to {_LONGEST_NAME} printable characters"
            )
        if not is_number(value):
            what = f"a tensor of shape {list(value.shape)}" if isinstance(value, Tensor) else repr(value)[:60]
            raise QuorateError(f"`{name}` must be one number, got {what}", f"quorate.log({{{name!r}: value.mean()}})")
    if RECEIVERS and given:
        RECEIVERS[-1]({name: each.item() if isinstance(each, np.ndarray) else each for name, each in given.items()})


def set_late_warning(is_on: bool) -> None:
    """Set whether the first `log` after the end of all open loops gets a warning."""
    if _warn_late in RECEIVERS:
        RECEIVERS.remove(_warn_late)
    if is_on:
        RECEIVERS.insert(0, _warn_late)


def _warn_late(values: Mapping[str, float | Tensor]) -> None:
    set_late_warning(False)
    names = ", ".join(f"`{each}`" for each in values)
    text = Expense(
        f"this worker has left its federation, so the server does not show {names}; log it before"
        " `with quorate.distributed(...)` or the trainer's loop ends"
    )
    warn_in_script(text)


def is_name(name: object) -> bool:
    """Return whether a value can be logged under a name."""
    return isinstance(name, str) and 0 < len(name) <= _LONGEST_NAME and name.isprintable()


def is_number(value: Any) -> bool:
    """Return whether a value is a real number, or a tensor or an array that holds one."""
    if isinstance(value, Tensor):
        return value.numel() == 1 and not value.is_complex()
    if isinstance(value, np.ndarray | np.generic):
        return value.size == 1 and value.dtype.kind in "biuf"
    return isinstance(value, Real)


def log_numbers(values: Mapping[str, Any]) -> None:
    """Log those of a framework's values that `log` takes; in a federation, warn once about each other one."""
    taken = {}
    for name, value in values.items():
        if is_name(name) and is_number(value):
            taken[name] = value
        elif RECEIVERS and name not in _DROPPED and not isinstance(value, str | None):
            _DROPPED.add(name)
            why = "it is not one number"
            if not is_name(name):
                why = f"a name has 1 to {_LONGEST_NAME} printable characters"
            warn_in_script(Expense(f"the federation's server does not show {name!r}: {why}"))
    log(taken)
