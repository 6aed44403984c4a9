"""Reads the energy counters of this machine's processors and memory: Intel's and AMD's RAPL, through Linux.

Linux kernel documentation, "Power Capping Framework". The counters are those of the whole machine, and start again from
zero at `max_energy_range_uj`, some minutes to hours apart. Most systems let only root read them.
"""

from __future__ import annotations

import time
from pathlib import Path

POWERCAP = Path("/sys/class/powercap")
_INTERVAL = 10.0  # seconds between two readings, far fewer than a counter takes to its end


class EnergyCounters:
    """Measures the joules that this machine has used since the object was created.

    Args:
        folder: the sysfs folder that contains the counters.
    """

    def __init__(self, folder: Path = POWERCAP) -> None:
        """Read the initial RAPL counters, or mark energy as unavailable if they can't be read."""
        self._joules: float | None = 0.0
        self._read = time.monotonic()
        self._last: dict[Path, int] = {}
        self._ranges: dict[Path, int] = {}
        try:
            for zone in _zones(folder):
                self._last[zone] = _read_integer(zone / "energy_uj")
                self._ranges[zone] = _read_integer(zone / "max_energy_range_uj")
        except (OSError, ValueError):
            self._joules = None
        if not self._last:
            self._joules = None

    def resume(self, before: float | None) -> None:
        """Add the joules that the run used before it was resumed; None (unknown) makes the total unknown too."""
        self._joules = None if before is None or self._joules is None else self._joules + before

    def update(self) -> None:
        """Read the counters if the last reading is 10 s old; call this often, so that no wraparound is missed."""
        if self._joules is not None and time.monotonic() - self._read >= _INTERVAL:
            self.joules()

    def joules(self) -> float | None:
        """Read the counters and return the total joules; None if they are missing or this user may not read them."""
        if self._joules is None:
            return None
        self._read = time.monotonic()
        try:
            for zone, last in self._last.items():
                now = _read_integer(zone / "energy_uj")
                self._joules += (now - last if now >= last else now - last + self._ranges[zone]) / 1e6
                self._last[zone] = now
        except (OSError, ValueError):
            self._joules = None
        return self._joules


def _zones(folder: Path) -> list[Path]:
    """Return the non-overlapping RAPL zones: each processor package, and DRAM, which the packages exclude."""
    return [
        zone
        for zone in sorted(folder.glob("intel-rapl:*"))
        if (name := (zone / "name").read_text().strip()).startswith("package") or name == "dram"
    ]


def _read_integer(path: Path) -> int:
    return int(path.read_text())
