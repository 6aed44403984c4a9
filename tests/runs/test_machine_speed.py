from __future__ import annotations

import itertools
from pathlib import Path

import pytest
import torch

from quorate.core.free_memory import free_memory
from quorate.exchange.codec_choice import CodecCost
from quorate.exchange.coding_time import decoding_seconds, encoding_seconds
from quorate.runs import machine_speed
from quorate.runs.costs.energy_counters import EnergyCounters
from quorate.runs.machine_speed import PowerMeter, make_gradient_step, power, seconds_per_sample
from quorate.runs.recipe.recipe import load
from tests.runs.costs.powercap import write_zone

CPU = torch.device("cpu")


class Clock:
    """A clock that a gradient advances."""

    def __init__(self, durations):
        self.now, self._durations = 0.0, iter(durations)

    def __call__(self):
        return self.now

    def gradient(self, step):
        self.now += next(self._durations)
        return 10


def test_the_speed_is_the_median_after_one_gradient_to_warm_up():
    clock = Clock([50.0, 0.3, 0.2, 0.2, 9.0, 0.2])
    assert seconds_per_sample(clock.gradient, clock) == pytest.approx(0.02)
    assert clock.now == pytest.approx(59.9)


def test_encoding_takes_a_multiple_of_the_reference_machine_s_time(monkeypatch):
    called = []

    def cost(codec, update, size, *, summed, repeats):
        seconds = encoding_seconds(codec, len(update)) + size * decoding_seconds(codec, len(update))
        return CodecCost((0,), 3 * seconds, 0.0, summed)

    monkeypatch.setattr(machine_speed, "measure_codec_cost", cost)
    assert machine_speed.encoding_factor(1000, CPU, lambda: called.append(1)) == pytest.approx(3)
    assert called
    monkeypatch.undo()
    assert machine_speed.encoding_factor(1000, CPU, lambda: None) > 0


def test_a_slow_task_is_not_repeated_often():
    clock = Clock(itertools.repeat(30.0))
    assert seconds_per_sample(clock.gradient, clock) == 3.0
    assert clock.now == 90.0


def test_every_rank_has_samples_to_time_though_it_may_be_a_server():
    gradient = make_gradient_step(load(Path("first_run")).training(2, None), 5, 8)
    assert [gradient(0), gradient(1)] == [8, 8]


@pytest.mark.integration
@pytest.mark.data("clicks/criteo-tiny/train.tiny.csv")
def test_the_rows_that_a_batch_touches_can_be_timed(data_folder):
    assert make_gradient_step(load(Path("sparse_clicks")).training(2, data_folder), 1, 8)(3) == 8


def test_free_memory_ends_at_the_limit_of_a_container(tmp_path):
    info = tmp_path / "meminfo"
    assert free_memory(CPU, info, tmp_path) is None
    info.write_text("MemTotal:  4000 kB\nMemAvailable:  3000 kB\n")
    assert free_memory(CPU, info, tmp_path) == 3_072_000
    (tmp_path / "memory.current").write_text("1500000\n")
    (tmp_path / "memory.stat").write_text("anon 1000000\ninactive_file 500000\n")  # cached files count as free
    for limit, free in (("max", 3_072_000), ("3000000", 2_000_000), ("500000", 0)):
        (tmp_path / "memory.max").write_text(f"{limit}\n")
        assert free_memory(CPU, info, tmp_path) == free


@pytest.mark.parametrize(
    ("limit", "free"),
    [(9223372036854771712, 3_072_000), (3_000_000, 2_000_000)],  # the first is the kernel's "no limit"
)
def test_a_container_of_cgroup_v1_counts_the_cached_files_of_its_subgroups(tmp_path, limit, free):
    info, memory = tmp_path / "meminfo", tmp_path / "memory"
    info.write_text("MemTotal:  4000 kB\nMemAvailable:  3000 kB\n")
    memory.mkdir()
    (memory / "memory.limit_in_bytes").write_text(f"{limit}\n")
    (memory / "memory.usage_in_bytes").write_text("1500000\n")
    (memory / "memory.stat").write_text("cache 700000\ninactive_file 4096\ntotal_inactive_file 500000\n")
    assert free_memory(CPU, info, tmp_path) == free


def test_a_limit_holds_without_statistics(tmp_path):
    info = tmp_path / "meminfo"
    info.write_text("MemAvailable:  3000 kB\n")
    (tmp_path / "memory.max").write_text("2000000\n")
    (tmp_path / "memory.current").write_text("1500000\n")
    assert free_memory(CPU, info, tmp_path) == 500_000


def test_ranks_of_a_machine_share_the_power_of_its_processors(tmp_path, monkeypatch):
    write_zone(tmp_path, "intel-rapl:0", "package-0", 0)
    meter = PowerMeter(CPU, 2, EnergyCounters(tmp_path))
    clock = itertools.count(0.0, 5.0)
    monkeypatch.setattr(machine_speed.time, "perf_counter", lambda: next(clock))
    assert meter.watts(lambda: write_zone(tmp_path, "intel-rapl:0", "package-0", 40_000_000)) == 4.0


def test_without_counters_the_power_is_left_out(tmp_path):
    meter = PowerMeter(CPU, 1, EnergyCounters(tmp_path))
    assert (meter.joules(), meter.watts(lambda: None)) == (None, None)
    assert power(None, 3.0) is None


def test_busy_power_is_never_below_idle_power():
    found = power(20.0, 19.9)
    assert found is not None
    assert (found.idle, found.busy) == (20.0, 20.0)
