"""What `auto` learns from the waiting of GPUs."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from quorate.engines.processes.coroutines import drive
from quorate.programs.auto_choice import gpu_rounds
from quorate.programs.auto_choice.ways import Way
from quorate.programs.local_steps.gpu_costs import GpuSeconds
from quorate.programs.local_steps.planner import (
    Link,
)


@pytest.mark.parametrize(("own", "other", "delay"), [(0.06, 0.07, 0.36), (0.06, 0.01, 0.0)])
def test_only_waiting_that_all_workers_have_is_a_delay_of_the_rounds(monkeypatch, own, other, delay):
    async def gather(node, training, number):
        return [number, other]

    monkeypatch.setattr(gpu_rounds, "gather_scalar", gather)
    training = SimpleNamespace(script=SimpleNamespace(program_seconds=5.0), layout=SimpleNamespace(numel=1000))
    rounds = gpu_rounds.GpuRounds(None, training, GpuSeconds(0.0, 0.0, 0.0))
    rounds.start_timing(10)
    training.script.program_seconds += 20 * own
    drive(rounds.stop_timing(30))
    way = Way(period=4, codec="int2", overlap=1)
    # Of 60 ms, 10 are coding. So four rounds take 4 x 150 ms, where 200 + 4 x 10 ms were forecast.
    rounds.learn_delay(way, Link(latency=0.01, transfer=0.2, coding=0.04, per_round=0.0), computing=0.1)
    assert rounds.seconds.delay == pytest.approx(delay / 1000)
