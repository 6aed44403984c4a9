"""Errors of the user's model and loss, with the line of the user's code that has caused them."""

from __future__ import annotations

import contextlib
import os
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor

from quorate.core.errors import Diverged, QuorateError

_CALLERS = ("gradient", "model_building", "passes", "task_errors", "call_mode", "frozen_state", "losses/reductions")
_PASSING = (contextlib.__file__, *(os.path.join(os.path.dirname(__file__), f"{name}.py") for name in _CALLERS))
"""The files that are skipped when locating the source line of an exception in user code."""
_NAME_NO_DEVICE = (
    "--device cuda; or name no device in `forward` and in the loss: use `x.device`, and keep"
    " constant tensors in a module, by `register_buffer`"
)


class TaskError(QuorateError):
    """An error in the user's model or loss, which ends the run."""


class _TaskDiverged(Diverged, TaskError):
    """The user's loss or model is not finite."""


@contextmanager
def report_failure() -> Iterator[None]:
    """Turn an exception of the model or its loss into a TaskError."""
    try:
        yield
    except QuorateError:
        raise
    except Exception as error:
        problem = f"the model or its loss failed: {describe_exception(error)}"
        hint = None
        if is_device_mismatch(error):
            hint = _NAME_NO_DEVICE
        if "Long" in problem and "Float" in problem:
            hint = "class labels must be integers: `y.long()`"
        raise TaskError(problem, hint) from error


def require_scalar(loss: Any) -> Tensor:
    """Return the loss; raise a `TaskError` if it is not a floating-point scalar tensor."""
    if not isinstance(loss, Tensor) or loss.dim() != 0 or not loss.is_floating_point():
        shape = repr(type(loss).__name__)
        if isinstance(loss, Tensor):
            shape = f"a tensor of shape {tuple(loss.shape)}"
        raise TaskError(f"the loss must be a scalar tensor, got {shape}", "end the loss with `.mean()`")
    return loss


def require_finite(loss: float) -> None:
    """Raise TaskError if a loss is not finite."""
    if not abs(loss) < float("inf"):
        raise _TaskDiverged(f"the loss is not finite ({loss})")


def describe_exception(error: BaseException) -> str:
    """Describe an exception in one line, with the innermost source line outside torch."""
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if "/torch/" not in frame.filename]
    frames = [frame for frame in frames if frame.filename not in _PASSING]
    first_line = next(iter(str(error).splitlines()), "")
    description = f"{type(error).__name__}: {first_line}"
    if not frames:
        return description
    return f"{description} (at {frames[-1].filename}:{frames[-1].lineno})"


def is_device_mismatch(error: BaseException) -> bool:
    """Return whether an exception of PyTorch is about tensors on different devices; it has no type of its own."""
    text = str(error)
    return "cuda" in text and ("same device" in text or "should be the same" in text)
