"""Observes which lines draw random numbers after a validation's last forward pass.

Such numbers have not reached the validated model. They may be for the next training steps, as when a function of the
script shuffles its data, and then they must not be equal on all processes.
"""

from __future__ import annotations

from collections.abc import Callable
from types import FrameType

from quorate.core.global_generators import states
from quorate.loops.script.module_calls import NextCall

_LATE = (
    "line {line} draws random numbers after the validation's last forward pass, and all workers get the same ones"
    " there. If they are for training, the workers repeat each other's batches; call `model.train()` before that line"
)


def describe_generators() -> object:
    """Return a value that changes with each draw from a global generator."""
    of_torch, of_numpy, of_python = states()
    return of_torch.numpy().tobytes(), of_numpy[1].tobytes(), of_numpy[2:], of_python


class LateDraws:
    """Follows the lines of one validation after the other.

    Args:
        warn: Shows a warning.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._call = NextCall()
        self._line: tuple[FrameType, int] | None = None
        self._states: object = None
        self._late: list[tuple[FrameType, int]] = []
        self._feeding: set[tuple[FrameType, int]] = set()  # lines whose draws a forward pass has followed
        self._has_called = False
        self._has_warned = False

    def begin_line(self, frame: FrameType) -> None:
        """Note a line that runs with the common numbers."""
        if self._has_warned or (frame, frame.f_lineno) in self._feeding:
            return
        self._line = (frame, frame.f_lineno)
        self._states = describe_generators()

    def end_line(self) -> None:
        """Note what has happened since the last call."""
        if self._line is not None and describe_generators() != self._states:
            self._late.append(self._line)
        self._line = None
        if self._call.has_come:
            self._has_called = True
            self._feeding.update(self._late)
            self._late = []
        self._call.wait()

    def report(self) -> None:
        """Warn once of a line that has drawn too late, at the end of a validation."""
        if self._late and self._has_called and not self._has_warned:
            self._has_warned = True
            self._warn(_LATE.format(line=self._late[0][1]))

    def forget(self) -> None:
        """Prepare for the next validation."""
        self._call.cancel()
        self._call.has_come = False
        self._line = None
        self._late = []
        self._feeding = set()
        self._has_called = False
