"""`quorate.log`, by which a script tells a federation's server its loss and other numbers."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from numbers import Real
from typing import Any

from torch import Tensor

from quorate.core.errors import QuorateError

NAME = re.compile(r"[\w./ -]{1,64}", re.ASCII)
RECEIVERS: list[Callable[[Mapping[str, float | Tensor]], None]] = []
"""Those of the loops that are open in a federation."""


def log(values: Mapping[str, Any] | None = None, /, **named: Any) -> None:
    """Report numbers to the server of a federation, which shows their means for the run and for each worker.

    It does nothing outside a federation. A tensor is read only when a report leaves, so a GPU is not waited for.

    Args:
        values: Numbers, or tensors with one element, by name; likewise the keyword arguments.

    Raises:
        QuorateError: If a name is unusual, or a value is no single number.

    Example:
        >>> loss = nn.Linear(1, 1)(torch.ones(1)).square().mean()
        >>> quorate.log(loss=loss)
        >>> quorate.log({"validation/accuracy": 0.93})
    """
    given = {**(values or {}), **named}
    for name, value in given.items():
        if not isinstance(name, str) or not NAME.fullmatch(name):
            raise QuorateError(f"`quorate.log` can't use the name {name!r}", "up to 64 of a-z, 0-9, and `_./ -`")
        if not is_number(value):
            what = f"a tensor of shape {list(value.shape)}" if isinstance(value, Tensor) else repr(value)[:60]
            raise QuorateError(f"`{name}` must be one number, got {what}", f"quorate.log({name}={name}.mean())")
    if RECEIVERS:
        RECEIVERS[-1](given)


def is_number(value: Any) -> bool:
    """Return whether a value is a real number, or a tensor that holds one."""
    if isinstance(value, Tensor):
        return value.numel() == 1 and not value.is_complex()
    return isinstance(value, Real)


def log_numbers(values: Mapping[str, Any]) -> None:
    """Log those of a framework's values that `log` takes."""
    log({name: each for name, each in values.items() if NAME.fullmatch(name) and is_number(each)})
