"""The headline figures of the README are those of the stored benchmarks."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
README = " ".join((ROOT / "README.md").read_text().split())


def figures(benchmark: str) -> Iterator[dict[str, Any]]:
    for run in json.loads((ROOT / f"benchmarks/results/{benchmark}.json").read_text()):
        yield from run["figures"]


def test_the_speed_on_slow_links_is_the_measured_one():
    where = "steps/s over DDP fp32, {}: mlp, 10mbit/10ms, 2 ranks"
    speed = {each["figure"]: each.get("steps_per_s") for each in figures("slow_links")}
    ours, ddp = (speed[where.format(name)] for name in ("sampled_k 0.001", "ddp fp32"))
    assert f"{ours:.0f} steps/s with `sampled_k`, {ddp:g} with DDP" in README


def test_the_error_of_the_clock_is_the_measured_one():
    found = list(figures("fidelity"))
    median = next(each["value"] for each in found if each["figure"] == "median absolute error of seconds per step")
    worst = max(abs(each["value"]) for each in found if each.get("table") == "error of the predicted step time")
    assert f"{median:g} % off in the median of 60 cases, {100 * worst:.0f} % in the worst" in README


def test_the_speed_of_aggregation_is_the_measured_one():
    ratio = next(each["value"] for each in figures("aggregators") if "geometric mean" in each["figure"])
    assert f"{ratio:g} times as fast as ByzFL 0.0.11, geometric mean of 13 rules" in README
