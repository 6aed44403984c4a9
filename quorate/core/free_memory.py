"""Finds the memory that is free on a GPU, on a machine or in a container."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import torch

_MEMORY, _CGROUP = Path("/proc/meminfo"), Path("/sys/fs/cgroup")
_CGROUP_FILES = (
    ("memory.max", "memory.current", "memory.stat", "inactive_file"),  # version 2
    ("memory/memory.limit_in_bytes", "memory/memory.usage_in_bytes", "memory/memory.stat", "total_inactive_file"),
)
"""For cgroup v2 and v1: the files of a container's memory limit, usage and statistics, and the statistics key of its
cached files (subgroups included).

Source: the kernel's `admin-guide/cgroup-v2.rst`, "Memory Interface Files", and `admin-guide/cgroup-v1/memory.rst`,
section 5.2.
"""


def free_memory(device: torch.device, meminfo: Path = _MEMORY, cgroup: Path = _CGROUP) -> float | None:
    """Return the bytes that are free on this machine, in this container or on the GPU; None if that is not known."""
    if device.type == "cuda":
        return float(torch.cuda.mem_get_info(device)[0])
    try:
        lines = dict(line.split(":", 1) for line in meminfo.read_text().splitlines())
        free = float(lines["MemAvailable"].split()[0]) * 1024
    except (OSError, ValueError, KeyError, IndexError):
        return None
    for limit, used, statistics, cached in _CGROUP_FILES:
        try:
            left = float((cgroup / limit).read_text()) - float((cgroup / used).read_text())
        except (OSError, ValueError):  # "max": no limit
            continue
        with suppress(OSError, ValueError, KeyError):
            counted = dict(line.split() for line in (cgroup / statistics).read_text().splitlines())
            left += float(counted[cached])  # the kernel drops them when memory is needed
        free = min(free, left)
    return max(0.0, free)
