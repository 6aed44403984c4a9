"""Looks into the frames of a script's running functions, and into those of its generators."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Collection, Iterator
from traceback import walk_stack
from types import FrameType
from typing import Any

from quorate.core.library_files import is_library_file


def list_script_frames() -> list[FrameType]:
    """Return the frames of the present call that belong to no library, the innermost first."""
    return [each for each, _ in walk_stack(sys._getframe()) if not is_library_file(each.f_code.co_filename)]


def list_script_variables() -> Iterator[tuple[str, Any]]:
    """Yield the variables of the script's running functions, and then the global ones."""
    frames = list_script_frames()
    for frame in frames:
        yield from list(frame.f_locals.items())
    for namespace in {id(each.f_globals): each.f_globals for each in frames}.values():
        yield from list(namespace.items())


def is_within_function(names: Collection[str]) -> bool:
    """Return whether the present call comes from a function with one of some names."""
    return any(frame.f_code.co_name in names for frame, _ in walk_stack(sys._getframe()))


def is_within_step(optimizer: object) -> bool:
    """Return whether the present call comes from a method of an optimizer that makes its step."""
    frames = (frame for frame, _ in walk_stack(sys._getframe()))
    return any("step" in each.f_code.co_name and each.f_locals.get("self") is optimizer for each in frames)


def is_unused_generator(value: Any) -> bool:
    """Return whether an object is a generator that has not run yet."""
    return inspect.isgenerator(value) and inspect.getgeneratorstate(value) == inspect.GEN_CREATED


def list_generator_variables(generator: Any) -> list[Any]:
    """Return the values of a generator's local variables."""
    return list(inspect.getgeneratorlocals(generator).values())


def find_iterated(generator: Any) -> Any:
    """Return the object whose `__iter__` has made a generator; None if another function has."""
    return inspect.getgeneratorlocals(generator).get("self") if generator.gi_code.co_name == "__iter__" else None


def replace_argument(generator: Any, is_wanted: Callable[[Any], bool], replace: Callable[[Any], Any]) -> bool:
    """Replace an argument of an unused generator, and return True, if exactly one is wanted."""
    if not is_unused_generator(generator):
        return False
    variables = generator.gi_frame.f_locals
    code = generator.gi_code
    arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    names = [each for each in arguments if is_wanted(variables.get(each))]
    if len(names) == 1:
        variables[names[0]] = replace(variables[names[0]])
    return len(names) == 1
