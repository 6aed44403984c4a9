"""Reads the variables of the frames that run a script's loop."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from types import FrameType, FunctionType, ModuleType
from typing import Any, NamedTuple

from torch import Tensor

from quorate.core.library_files import PACKAGE
from quorate.loops.source.reachable import read_attributes

_MOST_KEYS = 64  # of a dictionary that may hold a loop's state, and not its data
_OWN_FILES = f"{PACKAGE}/"


class Variable(NamedTuple):
    """A variable of a frame, or an attribute or entry of one.

    Args:
        text: As the frame's code writes it, such as `self.step`.
        holder: The class of the object that has it as an attribute.
    """

    text: str
    holder: type | None = None

    @property
    def root(self) -> str:
        """The frame's own variable."""
        return self.text.partition(".")[0].partition("[")[0]


def list_consumers(frame: FrameType | None) -> list[FrameType]:
    """Return the frames through which the items of a pass reach the script, up to the first that is no generator's.

    Args:
        frame: One of Quorate's own that produces the items.
    """
    frames = []
    while frame is not None:
        if not frame.f_code.co_filename.startswith(_OWN_FILES):
            frames.append(frame)
            if not frame.f_code.co_flags & inspect.CO_GENERATOR:
                break
        frame = frame.f_back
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


def list_variables(frame: FrameType) -> Iterator[tuple[Variable, Any]]:
    """Yield the variables of a frame, and their attributes or entries, each with its value, if that can be read."""
    for variable, value in _list_all_variables(frame):
        if type(value) is not Tensor or has_values(value):
            yield variable, value


def _list_all_variables(frame: FrameType) -> Iterator[tuple[Variable, Any]]:
    for name, value in read_names(frame).items():
        kind = type(value)
        if name.startswith("__") or issubclass(kind, type | ModuleType | FunctionType):
            continue
        yield Variable(name), value
        if issubclass(kind, dict):
            entries = list(dict.items(value)) if dict.__len__(value) <= _MOST_KEYS else []
            yield from ((Variable(f"{name}[{key!r}]"), each) for key, each in entries if type(key) is str)
        elif not issubclass(kind, Tensor):
            yield from ((Variable(f"{name}.{key}", kind), each) for key, each in read_attributes(value).items())
