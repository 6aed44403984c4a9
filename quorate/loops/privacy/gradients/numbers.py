"""Numbers that follow from the sizes of a batch, such as `len(x)`, and that differ when one person is computed alone.

They behave as plain numbers. While their step is recorded, they also report what is computed from them.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any, Protocol


class Recorder(Protocol):
    """Gets each operation on a followed number."""

    def calculate(self, function: Callable[..., Any], operands: tuple[Any, ...]) -> Any:
        """Return the result of an operation."""

    def read(self, function: Callable[..., Any], operands: tuple[Any, ...]) -> Any:
        """Return the result of an operation that can't be followed further, such as a comparison."""


class Followed:
    """The base of the followed numbers."""

    recorder: Recorder
    source: Any

    def __reduce__(self) -> tuple[Any, ...]:
        """Become a plain number in a copy or a checkpoint."""
        return type(to_plain(self)), (to_plain(self),)


class _Int(Followed, int):
    __hash__ = int.__hash__


class _Float(Followed, float):
    __hash__ = float.__hash__


def follow(number: float, recorder: Recorder, source: Any) -> Any:
    """Return a number that reports to a recorder, which knows it by `source`."""
    followed = _Int(number) if isinstance(number, int) else _Float(number)
    followed.recorder = recorder
    followed.source = source
    return followed


def to_plain(value: Any) -> Any:
    """Return a followed number as a plain one, and any other value as it is."""
    if isinstance(value, _Int):
        return int.__int__(value)
    return float.__float__(value) if isinstance(value, _Float) else value


def _make_method(function: Callable[..., Any], is_read: bool, is_reflected: bool = False) -> Callable[..., Any]:
    def method(number: Followed, *others: Any) -> Any:
        if not all(isinstance(each, int | float) for each in others):
            return NotImplemented  # a tensor then does the work, in a call that is recorded
        operands = (*others, number) if is_reflected else (number, *others)
        return (number.recorder.read if is_read else number.recorder.calculate)(function, operands)

    return method


def _add_methods() -> None:
    for name in ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow"):
        setattr(Followed, f"__{name}__", _make_method(getattr(operator, name), is_read=False))
        setattr(Followed, f"__r{name}__", _make_method(getattr(operator, name), is_read=False, is_reflected=True))
    setattr(Followed, "__neg__", _make_method(operator.neg, is_read=False))  # noqa: B010 - as the others
    for name in ("eq", "ne", "lt", "le", "gt", "ge"):
        setattr(Followed, f"__{name}__", _make_method(getattr(operator, name), is_read=True))
    for kind in (bool, int, float):
        setattr(Followed, f"__{kind.__name__}__", _make_method(kind, is_read=True))


_add_methods()
