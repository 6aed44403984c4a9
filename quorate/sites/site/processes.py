"""A site's worker processes: they start quickly, can be limited to a fraction of the CPU, and end with their parent.

Each is forked from a process that has imported torch, and runs nothing else. So memory is given back after each
training, and a crash ends one training only. On macOS, each starts a new interpreter.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from quorate.core.parent_process import choose_context, end_with_parent

_PERIOD = 0.2  # seconds in which a process runs for its share
_ENDING = 3.0  # seconds that a process has after SIGTERM


class Processes:
    """Runs functions in processes of their own.

    Args:
        preload: modules that are already imported in each new process; missing ones are skipped.
    """

    def __init__(self, *preload: str) -> None:
        """Choose the multiprocessing context, and set the modules that its fork server preloads."""
        self._context = choose_context()
        self._context.set_forkserver_preload(list(preload))

    async def run(self, function: Callable[..., None], *arguments: Any, share: float = 1.0) -> int:
        """Run a function in a new process, and return its exit status; cancelling the call terminates the process.

        Args:
            share: maximum fraction of the time during which the process runs.
        """
        process = self._context.Process(target=_child_main, args=(function, arguments), daemon=True)
        await _call_in_daemon_thread(process.start, lambda: process.kill())
        pid = process.pid
        assert pid is not None
        ended = _call_in_daemon_thread(process.join)
        try:
            while not ended.done():
                if share >= 1:
                    await asyncio.shield(ended)
                    break
                await asyncio.wait([ended], timeout=_PERIOD * share)
                _send_signal(pid, signal.SIGSTOP)
                await asyncio.sleep(_PERIOD * (1 - share))
                _send_signal(pid, signal.SIGCONT)
            return process.exitcode or 0
        finally:
            if not ended.done():
                _send_signal(pid, signal.SIGCONT)
                process.terminate()
                await asyncio.wait([ended], timeout=_ENDING)
                process.kill()
                await ended


def _call_in_daemon_thread(
    function: Callable[[], None], undo: Callable[[], None] = lambda: None
) -> asyncio.Future[None]:
    """Call a function in a daemon thread, which, unlike with `asyncio.to_thread`, does not delay the process's exit.

    Args:
        undo: callback that is called afterwards if the returned future has been cancelled.
    """
    loop = asyncio.get_running_loop()
    result: asyncio.Future[None] = loop.create_future()

    def call() -> None:
        """Run the function, undo it if the future was cancelled meanwhile, and resolve the future."""
        function()
        if result.cancelled():
            undo()
        with suppress(RuntimeError):  # the loop has ended
            loop.call_soon_threadsafe(_resolve_future, result)

    threading.Thread(target=call, daemon=True).start()
    return result


def _resolve_future(result: asyncio.Future[None]) -> None:
    if not result.done():
        result.set_result(None)


def _send_signal(pid: int, number: int) -> None:
    """Send a signal to a process, ignoring a process that no longer exists."""
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def _child_main(function: Callable[..., None], arguments: tuple[Any, ...]) -> None:
    """Entry point of a child process: ignore Ctrl-C, die with the parent, lower the priority, and call `function`."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches all processes of a terminal; the parent ends them
    end_with_parent()
    os.nice(10)
    function(*arguments)
