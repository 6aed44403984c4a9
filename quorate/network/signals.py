"""Orderly shutdown of servers and clients on signals."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Coroutine
from typing import Any


def run_until_signal[T](main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine as `asyncio.run` does, and cancel it on the signals that a command handles.

    The exception that a command's handler raises may be lost, if it interrupts a callback of gRPC.

    Raises:
        KeyboardInterrupt: after a signal.
    """
    handled = {each: signal.getsignal(each) for each in (signal.SIGTERM, signal.SIGHUP)}
    handled = {each: handler for each, handler in handled.items() if callable(handler)}

    async def run_with_signal_handlers() -> T:
        """Install handlers that cancel the current task on a signal, then await the main coroutine."""
        task = asyncio.current_task()
        assert task is not None
        for each in handled:
            asyncio.get_running_loop().add_signal_handler(each, task.cancel)
        return await main

    try:
        return asyncio.run(run_with_signal_handlers())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None
    finally:
        for each, handler in handled.items():
            signal.signal(each, handler)
