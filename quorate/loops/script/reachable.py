"""Lists the objects that a running script can reach from its variables, even after `gc.freeze()`.

`gc.unfreeze()` would be simpler, but can't be undone: a second freeze would keep all newer cycles from being collected.
"""

from __future__ import annotations

import gc
import sys
import sysconfig
import threading
import traceback
from collections.abc import Callable, Mapping
from pathlib import Path
from types import FrameType
from typing import Any

_LIBRARIES = (sysconfig.get_path("stdlib"), sysconfig.get_path("purelib"), f"{Path(__file__).parents[2]}/")
_MOST_OBJECTS = 50_000
_LONGEST = 2_000  # entries; a longer container holds data, whose memory the freeze is meant to leave untouched


def read_attributes(value: Any) -> Mapping[str, Any]:
    """Return an object's own attributes, without running any of its code."""
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except (AttributeError, TypeError):
        return {}


def _list_variables(frame: FrameType) -> list[Any]:
    """Return the values of a frame's variables."""
    return [*frame.f_locals.values(), frame.f_globals]


def _list_roots() -> list[Any]:
    """Return the variables of all callers, and of the main thread, which waits during a GPU's backward pass."""
    threads = (threading.get_ident(), threading.main_thread().ident)
    tops = [frame for thread, frame in sys._current_frames().items() if thread in threads]
    frames = [frame for top in tops for frame, _ in traceback.walk_stack(top) if frame.f_globals is not globals()]
    del tops  # it has this frame, and such a cycle would keep the callers' variables alive
    return [each for frame in frames for each in _list_variables(frame)]


def _list_parts(each: Any) -> list[Any]:
    """Return what an object refers to, unless it is a class, a library's namespace, or data."""
    kind = type(each)
    if issubclass(kind, type):
        return []
    if kind is dict and "__spec__" in each:
        file = each.get("__file__")
        is_library = not isinstance(file, str) or file.startswith(_LIBRARIES)
        if is_library and each.get("__name__") != "__main__":
            return []
    elif kind in (list, tuple, dict, set) and len(each) > _LONGEST:
        return []
    return gc.get_referents(each)


def list_reachable(
    roots: list[Any] | None = None, most: int | None = None, is_followed: Callable[[Any], bool] = lambda value: True
) -> list[Any]:
    """Return the objects that are nearest to some roots, by a breadth-first search; None: the script's variables."""
    found = list(filter(is_followed, _list_roots() if roots is None else roots))
    seen = set(map(id, found))
    for each in found:
        for part in filter(gc.is_tracked, _list_parts(each)):
            if id(part) not in seen and is_followed(part):
                seen.add(id(part))
                found.append(part)
        if len(found) > (_MOST_OBJECTS if most is None else most):
            break
    return found
