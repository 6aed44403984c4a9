"""RAPL counters, as files of the form in which Linux shows them."""

from __future__ import annotations

import pytest

from quorate.runs.costs import energy_counters
from quorate.runs.costs.energy_counters import EnergyCounters
from tests.runs.costs.powercap import RANGE, write_zone


def test_processors_and_memory_count_once(tmp_path):
    zones = {"intel-rapl:0": "package-0", "intel-rapl:0:0": "core", "intel-rapl:0:1": "dram"}
    zones |= {"intel-rapl:1": "package-1", "intel-rapl:2": "psys", "intel-rapl-mmio:0": "package-0"}
    for zone, name in zones.items():
        write_zone(tmp_path, zone, name, 1_000_000)
    (tmp_path / "intel-rapl").mkdir()
    counters = EnergyCounters(tmp_path)
    for zone, name in zones.items():
        write_zone(tmp_path, zone, name, 3_500_000)
    assert counters.joules() == 3 * 2.5


def test_a_counter_that_starts_again_from_zero_loses_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(energy_counters, "_INTERVAL", 0.0)
    write_zone(tmp_path, "intel-rapl:0", "package-0", RANGE - 1_000_000)
    counters = EnergyCounters(tmp_path)
    for now in (2_000_000, RANGE - 5, 0):
        write_zone(tmp_path, "intel-rapl:0", "package-0", now)
        counters.update()
    assert counters.joules() == pytest.approx((RANGE + 1_000_000) / 1e6)


def test_a_resumed_run_adds_what_it_used_before(tmp_path):
    write_zone(tmp_path, "intel-rapl:0", "package-0", 0)
    known, unknown = EnergyCounters(tmp_path), EnergyCounters(tmp_path)
    known.resume(12.0)
    unknown.resume(None)
    write_zone(tmp_path, "intel-rapl:0", "package-0", 1_000_000)
    assert (known.joules(), unknown.joules()) == (13.0, None)


def test_missing_or_invalid_counters_give_none(tmp_path):
    missing = EnergyCounters(tmp_path / "missing")
    missing.update()
    write_zone(tmp_path, "intel-rapl:0", "package-0", "no number")
    assert (missing.joules(), EnergyCounters(tmp_path).joules()) == (None, None)
    write_zone(tmp_path, "intel-rapl:0", "package-0", 0)
    vanishing = EnergyCounters(tmp_path)
    (tmp_path / "intel-rapl:0" / "energy_uj").unlink()  # as when a system forbids it
    assert vanishing.joules() is None
