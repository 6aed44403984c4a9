"""Follows a few frames of a script from line to line, as a debugger does, for a short while."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any

# Python traces a frame only while there is a global function for new frames. This one returns None for each of them, as
# `getattr(frame, "call", None)`. It is written in C, so it is fast, and `torch.compile` does not see it.
_IGNORE_CALLS: Any = getattr
_WATCHES: list[LineWatch] = []


def _trace(frame: FrameType, event: str, _: Any) -> None:
    for watch in list(_WATCHES) if event == "line" else ():
        if frame in watch.frames:
            watch.on_line(frame)


class LineWatch:
    """Calls a function before each line that some frames run."""

    def __init__(self, on_line: Callable[[FrameType], None]) -> None:
        self.on_line = on_line
        self.frames: Sequence[FrameType] = ()
        self._thread = 0

    def start(self, frames: Sequence[FrameType]) -> None:
        """Begin to follow some frames of this thread, unless a debugger or a similar tool does so."""
        self.stop()
        if not frames or sys.gettrace() not in (None, _IGNORE_CALLS):
            return
        self.frames = frames
        self._thread = threading.get_ident()
        _WATCHES.append(self)
        for frame in frames:
            frame.f_trace = _trace
        sys.settrace(_IGNORE_CALLS)

    def stop(self) -> None:
        """Release the frames."""
        if not self.frames:
            return
        _WATCHES.remove(self)
        for frame in self.frames:
            if frame.f_trace is _trace and not any(frame in each.frames for each in _WATCHES):
                frame.f_trace = None
        self.frames = ()
        is_needed = any(each._thread == threading.get_ident() for each in _WATCHES)
        if not is_needed and sys.gettrace() is _IGNORE_CALLS:
            sys.settrace(None)
