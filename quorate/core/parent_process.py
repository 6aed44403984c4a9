"""Ends a process when the process that started it ends, so that no orphan keeps computing or writing."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import signal
import sys
import threading
from multiprocessing.context import ForkServerContext, SpawnContext

_PR_SET_PDEATHSIG = 1


def choose_context() -> ForkServerContext | SpawnContext:
    """Return the `multiprocessing` context for processes that use torch: forkserver, or spawn on macOS."""
    return (
        multiprocessing.get_context("spawn") if sys.platform == "darwin" else multiprocessing.get_context("forkserver")
    )


def end_with_parent() -> None:
    """End this process, without clean-up, as soon as its parent ends.

    A process of `multiprocessing` watches its parent in a thread. The kernel's signal would not do there: it follows
    the *thread* that forked the process, which may end early, or belong to a fork server. Any other process is killed
    by the kernel (Linux only), so the thread that starts it must outlive it.
    """
    if (parent := multiprocessing.parent_process()) is not None:

        def watch() -> None:
            """Wait for the parent process to end, then exit immediately."""
            parent.join()
            os._exit(1)

        threading.Thread(target=watch, daemon=True).start()
    elif sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
