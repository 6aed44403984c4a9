"""Hooks and replaced attributes that a loop attaches to a user's objects, and that their copies don't get."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch


class Hook:
    """A module's hook that does nothing in compiled graphs, and in copies of the module such as a moving average."""

    def __init__(self, function: Callable[..., None] | None = None) -> None:
        self._function = function and torch.compiler.disable(function)

    def __call__(self, *args: Any) -> None:
        """Call the function, unless that would break a graph."""
        if not torch.compiler.is_compiling() and self._function is not None:
            self._function(*args)

    def __reduce__(self) -> tuple[Any, ...]:
        """Drop the function when pickled or copied."""
        return Hook, ()


class LoadHook(Hook):
    """A hook for saving and loading. It stays for the whole loop, so a pickled model must not need Quorate for it."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Become `().__init__`, a built-in that takes any arguments and returns None."""
        return getattr, ((), "__init__")


class _Method:
    """A function in place of one object's method; a copy of the object gets the method of its class again."""

    def __init__(self, owner: Any, name: str, function: Callable[..., Any]) -> None:
        self._original = (getattr(type(owner), name), owner)
        self._function = torch.compiler.disable(function)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._function(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, self._original


@contextmanager
def replace_attributes(owner: Any, **values: Any) -> Iterator[None]:
    """Set attributes of an object or a class within this context."""
    before = {name: vars(owner)[name] for name in values if name in vars(owner)}
    for name, value in values.items():
        setattr(owner, name, value)
    try:
        yield
    finally:
        for name in values:
            if name in before:
                setattr(owner, name, before[name])
            else:
                delattr(owner, name)


@contextmanager
def replace_methods(owner: Any, **functions: Callable[..., Any]) -> Iterator[None]:
    """Replace methods of one object within this context; `torch.compile` does not trace the functions."""
    with replace_attributes(owner, **{name: _Method(owner, name, each) for name, each in functions.items()}):
        yield
