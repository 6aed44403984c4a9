"""Calls a function for many items on all cores: each process computes one item after another.

A pool of `concurrent.futures` gives its processes items ahead, and prints a traceback for each of them after Ctrl-C.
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

_ENDING = 60.0  # seconds in which a process can write down how far it is; mostly, it takes a tenth


def prepare(module: str) -> None:
    """Begin to import a module, once for all later processes; it takes seconds, in which this one can go on."""
    if choose_context().get_start_method() != "forkserver":
        return
    get_context("forkserver").set_forkserver_preload([module])
    before = os.environ.get("PYTHONPATH")
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, sys.path))  # which it would not know (CPython 3.11)
    try:
        forkserver.ensure_running()
    finally:
        del os.environ["PYTHONPATH"]
        os.environ.update({} if before is None else {"PYTHONPATH": before})


def results(function: Callable[[Any], Any], items: Sequence[Any], processes: int) -> Iterator[tuple[int, Any]]:
    """Yield the number and the result of each item, as soon as it is known.

    Args:
        function: of a module, or a `partial` of one; an exception that it raises is raised here.
        processes: at most so many; each is interrupted, as by Ctrl-C, if no more results are taken.

    Raises:
        RunError: if a process was killed.
    """
    prepare(getattr(function, "func", function).__module__)
    context, started, working = choose_context(), [], dict[Any, int]()
    try:
        for number in range(min(processes, len(items))):
            here, there = context.Pipe()
            process = context.Process(target=_serve, args=(OwnFiles(), there, function))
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
                        "a process that trains was killed, perhaps because memory ran out", "--processes 1"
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
    """Hide the program's main module, which new processes would run, too; see `multiprocessing.spawn`."""
    main, sys.modules["__main__"] = sys.modules["__main__"], ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main


def _serve(_: OwnFiles, connection: Connection, function: Callable[[Any], Any]) -> None:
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
    raise KeyboardInterrupt
