"""Reads the variables of the frames that run a script's loop."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator
from traceback import walk_stack
from types import FrameType, FunctionType, ModuleType
from typing import Any

from torch import Tensor

from quorate.core.library_files import PACKAGE
from quorate.loops.script.reachable import read_attributes

_MOST_KEYS = 64  # of a dictionary that may hold a loop's state, and not its data


def list_consumers() -> list[FrameType]:
    """Return the frames through which the items of a pass reach the script, up to the first that is no generator's."""
    frames = []
    for frame, _ in walk_stack(sys._getframe()):
        if not frame.f_code.co_filename.startswith(f"{PACKAGE}/"):
            frames.append(frame)
            if not frame.f_code.co_flags & inspect.CO_GENERATOR:
                break
    return frames


def read_names(frame: FrameType) -> dict[str, Any]:
    """Return the global and local variables of a frame."""
    return frame.f_globals | dict(frame.f_locals)


def has_values(tensor: Tensor) -> bool:
    """Return whether a tensor's memory may be read; a CUDA graph forbids that once it has overwritten an output."""
    try:
        tensor.data_ptr()
    except RuntimeError:
        return False
    return True


def list_variables() -> list[tuple[str, Any]]:
    """Return the variables of those frames, and their attributes or entries, each after its expression."""
    found = (each for frame in list_consumers() for each in _list_variables(frame))
    return [(text, value) for text, value in found if type(value) is not Tensor or has_values(value)]


def _list_variables(frame: FrameType) -> Iterator[tuple[str, Any]]:
    for name, value in read_names(frame).items():
        kind = type(value)
        if name.startswith("__") or issubclass(kind, type | ModuleType | FunctionType):
            continue
        yield name, value
        if issubclass(kind, dict):
            entries = list(dict.items(value)) if dict.__len__(value) <= _MOST_KEYS else []
            yield from ((f"{name}[{key!r}]", each) for key, each in entries if type(key) is str)
        elif not issubclass(kind, Tensor):
            yield from ((f"{name}.{key}", each) for key, each in read_attributes(value).items())
