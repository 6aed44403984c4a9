"""Decorators for renamed members and arguments: the old names keep working, with a `DeprecationWarning`.

They are for users' own classes and functions. `quorate.core.moved` applies them to those that `old_names.txt` lists.
"""

from __future__ import annotations

import functools
import inspect
import warnings
from collections.abc import Callable
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


def renamed_members(**names: str) -> Callable[[type[T]], type[T]]:
    """Give the decorated class read-only aliases for renamed members: `@renamed_members(old="new")`.

    A subclass that overrides a method by its old name overrides the new one.
    """

    def decorate(owner: type[T]) -> type[T]:
        """Add read-only aliases for the class's old member names, and forward overrides that use the old names."""
        for old, new in names.items():
            is_on_class = isinstance(inspect.getattr_static(owner, new, None), classmethod | staticmethod)
            alias = _ClassAlias if is_on_class else property
            setattr(owner, old, alias(functools.partial(_member, owner.__name__, old, new)))
        _forward_overrides(owner, {old: new for old, new in names.items() if callable(getattr(owner, new, None))})
        return owner

    return decorate


class _ClassAlias:
    """A read-only property that can also be read on the class."""

    def __init__(self, read: Callable[[object], Any]) -> None:
        self._read = read

    def __get__(self, instance: object, owner: type) -> Any:
        """Return the aliased member of the instance, or of the class if accessed on the class."""
        return self._read(owner if instance is None else instance)


def _member(owner: str, old: str, new: str, instance: object) -> Any:
    """Warn that a member's old name is deprecated, and return the member by its new name."""
    warnings.warn(f"`{owner}.{old}` is `{owner}.{new}` now", DeprecationWarning, stacklevel=2)
    # `super().old()` in an override by the old name must not lead back to that override.
    for each in reversed((instance if isinstance(instance, type) else type(instance)).__mro__):
        if old in vars(each) and vars(each)[old] is vars(each).get(new):
            return getattr(super(each, instance), new)
    return getattr(instance, new)


def _forward_overrides(owner: Any, methods: dict[str, str]) -> None:
    """Let future subclasses of `owner` that define a method by its old name have it by the new name, too."""
    if not methods:
        return
    previous = vars(owner).get("__init_subclass__")

    def __init_subclass__(subclass: Any, /, **options: Any) -> None:
        """Copy methods that a subclass defines under old names to their new names, with a deprecation warning."""
        if previous is None:
            super(owner, subclass).__init_subclass__(**options)
        else:
            previous.__func__(subclass, **options)
        for old, new in methods.items():
            if old in vars(subclass) and new not in vars(subclass):
                warnings.warn(f"`{owner.__name__}.{old}` is `{new}` now", DeprecationWarning, stacklevel=2)
                setattr(subclass, new, vars(subclass)[old])

    owner.__init_subclass__ = classmethod(__init_subclass__)


def renamed_arguments(**names: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Accept old names of the decorated function's keyword arguments: `@renamed_arguments(old="new")`.

    For the constructor of a class, use `with_renamed_arguments`, which returns the class.
    """

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        """Wrap a function so that it also accepts the old names of its keyword arguments."""

        @functools.wraps(function)
        def call_with_new_names(*args: P.args, **kwargs: P.kwargs) -> T:
            if not names.keys().isdisjoint(kwargs):
                _rename_keywords(getattr(function, "__qualname__", str(function)), names, kwargs)
            return function(*args, **kwargs)

        return call_with_new_names

    return decorate


def with_renamed_arguments(**names: str) -> Callable[[type[T]], type[T]]:
    """Accept old names of keyword arguments in the constructor of the decorated class.

    `dataclasses.replace` passes all fields by their new names, too; an old name takes precedence.
    """

    def decorate(owner: type[T]) -> type[T]:
        """Patch the class's constructor so that it also accepts the old names of its keyword arguments."""
        construct = vars(owner)["__init__"]

        @functools.wraps(construct)
        def __init__(*args: Any, **kwargs: Any) -> None:
            """Call the original constructor with old keywords renamed; if both names are given, the old one wins."""
            if not names.keys().isdisjoint(kwargs):
                for old in names.keys() & kwargs.keys():
                    kwargs.pop(names[old], None)
                _rename_keywords(owner.__qualname__, names, kwargs)
            construct(*args, **kwargs)

        setattr(owner, "__init__", __init__)  # noqa: B010 - for mypy
        return owner

    return decorate


def _rename_keywords(function: str, names: dict[str, str], kwargs: dict[str, Any]) -> None:
    """Replace old keyword names in `kwargs` by the new ones, in place, with a deprecation warning."""
    for old, new in names.items():
        if old in kwargs:
            if new in kwargs:
                raise TypeError(f"{function}() got `{new}` and its old name `{old}`")
            warnings.warn(f"argument `{old}` of `{function}` is `{new}` now", DeprecationWarning, stacklevel=3)
            kwargs[new] = kwargs.pop(old)
