"""Notices the next call of any module, for a short while.

A module's own hook would keep TorchScript from compiling it, and `torch.compile` warns of a global hook. So the method
that all modules share is replaced, until that call.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from quorate.core.torch_internals import MODULE_CALL

_WAITING: list[NextCall] = []
_CALL: Callable[..., Any] = getattr(nn.Module, MODULE_CALL)


def _call_module(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
    if not torch.compiler.is_compiling():
        for each in list(_WAITING):
            each.note_call()
    return _CALL(module, *args, **kwargs)


class NextCall:
    """Waits for the next forward pass of this thread, and calls a function just before it."""

    def __init__(self, function: Callable[[], None] = lambda: None) -> None:
        self._function = function
        self._thread: int | None = None
        self.has_come = False
        """Whether a module was called since `wait`."""

    def wait(self) -> None:
        """Begin to wait."""
        self.has_come = False
        self._thread = threading.get_ident()
        if self not in _WAITING:
            _WAITING.append(self)
        if getattr(nn.Module, MODULE_CALL) is _CALL:  # or else a tool has replaced it, too
            setattr(nn.Module, MODULE_CALL, _call_module)

    def cancel(self) -> None:
        """Stop waiting."""
        if self in _WAITING:
            _WAITING.remove(self)
        if not _WAITING and getattr(nn.Module, MODULE_CALL) is _call_module:
            setattr(nn.Module, MODULE_CALL, _CALL)

    def note_call(self) -> None:
        """Take the call of a module."""
        if self._thread == threading.get_ident():
            self.cancel()
            self.has_come = True
            self._function()
