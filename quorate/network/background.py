"""Background work of long-lived processes. A failure is logged with its cause, and `/health` reports it.

Use `start_task` and `start_thread` for work whose result nobody awaits, and `suppress_and_report` for a step that is
repeated. A failure is reported until work of the same name is started again, or succeeds.
"""

from __future__ import annotations

import asyncio
import threading
import traceback
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from quorate.core.errors import QuorateError
from quorate.core.log import Problem, log_to_stderr

Log = Callable[[str], None]
_LONGEST = 2000  # characters of a cause
_failures = dict[str, str]()  # of this process, by the name of the work


def failures() -> str:
    """Return this process's current background failures, joined by semicolons; "" if there are none."""
    return "; ".join(_failures.copy().values())


def describe(error: BaseException) -> str:
    """Return an error as a line of text; an unexpected one with its type and its place in the source."""
    if isinstance(error, QuorateError):
        text = error.problem + (f" ({error.hint})" if error.hint else "")
    elif isinstance(error, OSError) and error.strerror:
        text = error.strerror if error.filename is None else f"`{error.filename}`: {error.strerror}"
    else:
        text = ": ".join([type(error).__name__, *str(error).splitlines()[:1]]) + error_location(error)
    return text.encode(errors="replace").decode()[:_LONGEST]


def error_location(error: BaseException) -> str:
    """Return " (FILE:LINE)" for the place at which an error was raised; "" if it has not been raised."""
    frames = traceback.extract_tb(error.__traceback__)
    return f" ({Path(frames[-1].filename).name}:{frames[-1].lineno})" if frames else ""


def report(name: str, problem: str, log: Log = log_to_stderr) -> None:
    """Record that the work of this name has failed, and log the problem unless it is recorded already."""
    if _failures.get(name) == problem:
        return
    _failures[name] = problem
    try:
        log(Problem(problem))
    except Exception:  # the log may fail for the same reason, such as a full disk
        with suppress(OSError):
            log_to_stderr(Problem(problem))


def clear(name: str) -> bool:
    """Clear the recorded failure of the work with this name, and return whether there was one."""
    return _failures.pop(name, None) is not None


def start_task[T](coroutine: Coroutine[Any, Any, T], name: str, log: Log = log_to_stderr) -> asyncio.Task[T]:
    """Run a coroutine as `asyncio.create_task` does, and report if it raises an exception.

    Args:
        name: What the task does, as a noun phrase such as "certificate renewal".
    """

    def report_if_failed(task: asyncio.Task[T]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            _report_death(name, error, log)

    clear(name)
    task = asyncio.create_task(coroutine, name=name)
    task.add_done_callback(report_if_failed)
    return task


def start_thread(target: Callable[[], object], name: str, log: Log = log_to_stderr) -> threading.Thread:
    """Call a function in a daemon thread, and report if it raises an exception; see `start_task`."""

    def run() -> None:
        """Call the target; report any exception as the thread's failure, and re-raise the exception."""
        try:
            target()
        except BaseException as error:
            _report_death(name, error, log)
            raise  # Python prints the traceback

    clear(name)
    thread = threading.Thread(target=run, name=name, daemon=True)
    thread.start()
    return thread


def _report_death(name: str, error: BaseException, log: Log) -> None:
    """Record and log that a background task or thread has ended with an exception."""
    report(name, f"the background task `{name}` has died: {describe(error)}", log)


@contextmanager
def suppress_and_report(name: str, log: Log = log_to_stderr) -> Iterator[None]:
    """Suppress and report an exception in a step that the caller retries, and log when the step succeeds again.

    Args:
        name: What the step does, such as "reading the queue".
    """
    try:
        yield
    except Exception as error:
        report(name, f"{name} failed, and will be retried: {describe(error)}", log)
    else:
        if clear(name):
            log(f"{name} works again")
