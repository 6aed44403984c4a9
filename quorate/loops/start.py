"""`quorate.distributed` as two calls, for a script whose loop is not to be indented."""

from __future__ import annotations

import atexit
import ctypes
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn

from quorate.core.errors import QuorateError
from quorate.loops.distributed import distributed
from quorate.loops.loop import Loop


class _Started(NamedTuple):
    """A call of `start`, with the script's file and line."""

    context: AbstractContextManager[Loop | None]
    loop: Loop | None
    place: str
    had_group: bool


_STARTED: list[_Started] = []


def start(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    program: str | Mapping[str, Any] | Callable[..., Any] = "synchronous_sgd",
    **settings: Any,
) -> Loop | None:
    """Begin what `with quorate.distributed(...):` encloses; `quorate.finish()` must follow the loop.

    A script that ends without that call gets an error, and the status 1. So does one in a federation that has too many
    steps left at the run's end, since nothing can take it to the code after its loop.

    Args:
        settings: All other arguments of `quorate.distributed`.

    Returns:
        The `Loop`; None in a single process without a process group or a federation.

    Example:
        >>> # in a script that `torchrun --nproc-per-node 2` starts
        >>> model = nn.Linear(1, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> loop = quorate.start(model, optimizer, "local_sgd", period=8)
        >>> for step in range(24):
        ...     optimizer.zero_grad()
        ...     (model(torch.ones(1)) - 3).square().backward()
        ...     optimizer.step()
        >>> quorate.finish()
        >>> round(model(torch.ones(1)).item(), 2)
        3.0
    """
    context = distributed(model, optimizer, program, **settings)
    loop = context.__enter__()
    if loop is not None:
        loop._script.is_enclosed = False
    caller = sys._getframe(1)
    place = f"{os.path.basename(caller.f_code.co_filename)}:{caller.f_lineno}"
    _STARTED.append(_Started(context, loop, place, dist.is_initialized()))
    # The last handler runs first, before those that close the loop's connections.
    atexit.unregister(_require_finish)
    atexit.register(_require_finish)
    return loop


def finish() -> None:
    """End all loops that `quorate.start` has begun, which gives all workers the same model; all must call this.

    Raises:
        QuorateError: If no loop is open, or the script has destroyed the process group.

    Example:
        >>> model = nn.Linear(1, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> quorate.start(model, optimizer)  # in a single process, it returns None
        >>> quorate.finish()
    """
    if not _STARTED:
        raise QuorateError("`quorate.finish()` has no loop to end", "call `quorate.start(model, optimizer)` before")
    try:
        while _STARTED:
            if _STARTED[-1].had_group and not dist.is_initialized():
                raise QuorateError(
                    "the process group no longer exists, so the workers can't average their models",
                    "call `quorate.finish()` before `destroy_process_group()` or `accelerator.end_training()`",
                )
            _STARTED.pop().context.__exit__(None, None, None)
    except BaseException as error:
        _abort(error)
        raise


def _abort(error: BaseException) -> None:
    """End the open loops without an exchange, and tell the other processes why."""
    while _STARTED:
        with suppress(Exception):  # the first error is the one to show
            _STARTED.pop().context.__exit__(type(error), error, error.__traceback__)


def _require_finish() -> None:
    """Report an open loop at the script's end, unless an error has ended the script."""
    if not _STARTED:
        return
    last = _STARTED[-1]
    error = getattr(sys, "last_value", None)
    if error is None and last.loop is not None and last.loop._script.was_interrupted:
        error = SystemExit(1)
    if error is None:
        error = QuorateError(
            f"the script has ended without `quorate.finish()` for `quorate.start` at {last.place}, or has left its"
            " loop by `sys.exit`, so the workers have not averaged their last steps",
            "call `quorate.finish()` after the loop, before the last evaluation and save",
        )
        sys.stderr.write(f"QuorateError: {error}\n")  # in one call, since all processes write it at once
        sys.stderr.flush()
        _fail_at_exit()
    _abort(error)


def _fail_at_exit() -> None:
    """Make the status 1. An exit handler of Python can't, except by `os._exit`, which would lose unwritten files."""
    with suppress(AttributeError, OSError, TypeError):  # on Windows, the message must do
        library = ctypes.CDLL(None)
        library["__cxa_atexit"](library["_exit"], ctypes.c_void_p(1), None)
