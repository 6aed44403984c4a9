"""Tells whether two processes run on one machine. Host names don't: containers and cloned machines may share one."""

from __future__ import annotations

import os
import socket
from pathlib import Path


def identify_kernel() -> str:
    """Return a text that the processes of one running system share, also in different containers."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:  # not Linux
        return socket.gethostname()


def identify_network() -> str:
    """Return a text that the processes share that can reach each other over loopback."""
    try:
        return f"{identify_kernel()}/{os.stat('/proc/self/ns/net').st_ino}"
    except OSError:
        return identify_kernel()
