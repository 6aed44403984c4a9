"""A process pool that maps a function over items, sending each process one item at a time.

`concurrent.futures` is not used because it queues items in advance, and prints a traceback for each after Ctrl-C.
"""

from __future__ import annotations

import os
import signal
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing import forkserver, get_context
from multiprocessing.connection import Connection, wait
from types import ModuleType
from typing import Any

from quorate.core.errors import RunError
from quorate.core.parent_process import choose_context, end_with_parent
from quorate.core.registry import OwnFiles

_ENDING = 60.0  # seconds that an interrupted process gets to save its progress; it usually needs a tenth


def preload_module(module: str) -> None:
    """Start the fork server and let it import a module in the background, so that later processes start quickly."""
    if choose_context().get_start_method() != "forkserver":
        return
    get_context("forkserver").set_forkserver_preload([module])
    before = os.environ.get("PYTHONPATH")
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, sys.path))  # which it would not know (CPython 3.13.0)
    try:
        forkserver.ensure_running()
    finally:
        del os.environ["PYTHONPATH"]
        os.environ.update({} if before is None else {"PYTHONPATH": before})


def map_unordered(function: Callable[[Any], Any], items: Sequence[Any], processes: int) -> Iterator[tuple[int, Any]]:
    """Apply `function` to the items in parallel processes, and yield (index, result) as each one finishes.

    Args:
        function: a module-level function, or a `partial` of one; its exceptions are re-raised in the caller.
        processes: maximum number of processes; they are interrupted, as by Ctrl-C, if the caller stops iterating.

    Raises:
        RunError: if a process was killed.
    """
    preload_module(getattr(function, "func", function).__module__)
    context, started, working = choose_context(), [], dict[Any, int]()
    try:
        for number in range(min(processes, len(items))):
            here, there = context.Pipe()
            process = context.Process(target=_serve, args=(_Environment(), OwnFiles(), there, function))
            with _without_main():
                process.start()
            there.close()
            started.append(process)
            here.send(items[number])
            working[here] = number
        following = len(started)
        while working:
            for ready in wait(list(working)):
                assert isinstance(ready, Connection)
                number = working.pop(ready)
                try:
                    result, raised = ready.recv()
                except (EOFError, ConnectionResetError) as error:
                    raise RunError(
                        "a training process was killed, perhaps because memory ran out", "--processes 1"
                    ) from error
                if raised is not None:
                    ready.close()
                    raise raised
                if following < len(items):
                    ready.send(items[following])
                    working[ready] = following
                    following += 1
                else:
                    ready.close()
                yield number, result
    finally:
        for process in started if working else ():
            process.terminate()
        for connection in working:
            connection.close()
        for process in started:
            process.join(_ENDING)
            process.kill()


@contextmanager
def _without_main() -> Iterator[None]:
    """Temporarily hide `__main__`, so that new processes don't re-run it; see `multiprocessing.spawn`."""
    main, sys.modules["__main__"] = sys.modules["__main__"], ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main


class _Environment:
    """Unpickling it applies the sender's environment variables, since a fork server keeps those of its start."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _set_environment, (dict(os.environ),)


def _set_environment(variables: dict[str, str]) -> _Environment:
    os.environ.clear()
    os.environ.update(variables)
    return _Environment()


def _serve(
    _environment: _Environment, _files: OwnFiles, connection: Connection, function: Callable[[Any], Any]
) -> None:
    """Run a pool process: receive items, and send back (result, exception) pairs until the connection closes."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches all processes of a terminal; the parent ends them
    signal.signal(signal.SIGTERM, _interrupt)
    end_with_parent()
    with suppress(KeyboardInterrupt, EOFError, BrokenPipeError):
        while True:
            item = connection.recv()
            try:
                connection.send((function(item), None))
            except Exception as error:
                error.add_note(traceback.format_exc())  # a traceback is not pickled
                connection.send((None, error))
    signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _interrupt(*_: object) -> None:
    """Raise `KeyboardInterrupt`, as a signal handler."""
    raise KeyboardInterrupt
