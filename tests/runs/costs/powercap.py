"""Files that imitate the energy counters of Linux."""

from __future__ import annotations

RANGE = 262_143_328_850


def write_zone(folder, zone, name, microjoules):
    (folder / zone).mkdir(parents=True, exist_ok=True)
    for file, value in {"name": name, "energy_uj": microjoules, "max_energy_range_uj": RANGE}.items():
        (folder / zone / file).write_text(f"{value}\n")
