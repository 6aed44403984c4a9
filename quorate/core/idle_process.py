"""Distinguish a hung process from one that is slow because the machine is busy."""

from __future__ import annotations

import threading
from pathlib import Path

_POLLS = 20  # in a row, in which a process must be idle


def wait_for_hang(pid: int, idle_seconds: float, seconds: float, ended: threading.Event) -> bool:
    """Return True once a process has been idle for `idle_seconds` or `seconds` have passed; False if `ended` is set."""
    interval, idle, before = idle_seconds / _POLLS, 0, None
    for _ in range(int(seconds / interval)):
        if ended.wait(interval):
            return False
        ticks = _read_ticks_if_asleep(pid)
        idle, before = idle + 1 if ticks is not None and ticks == before else 0, ticks
        if idle == _POLLS:
            break
    return True


def _read_ticks_if_asleep(pid: int) -> int | None:
    """Return a sleeping process's CPU time in ticks; None if it runs, waits for a core or disk, or not on Linux."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        return int(fields[11]) + int(fields[12]) if fields[0] == b"S" else None  # see proc_pid_stat(5)
    except (OSError, IndexError):
        return None
