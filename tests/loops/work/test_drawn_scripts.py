"""Scripts that are drawn from common habits and loaders give the results of one process, with both transports."""

from __future__ import annotations

import os
import random
from functools import partial

import pytest

from tests.integrations.launch import require_cases_pass
from tests.loops.transports import run_in_federation
from tests.loops.work.drawn_scripts import LOADERS, Habits, require_one_machines_results, run_script
from tests.loops.work.scripts import STREAM

ROUNDS = 5 if os.environ.get("QUORATE_ALL_CASES") else 1


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(("ranks", "first", "count"), [(3, 0, len(LOADERS)), (8, 100, 3)])
def test_in_a_process_group(tmp_path, ranks, first, count):
    seeds = f"{first} {first + ROUNDS * count}"
    require_cases_pass("drawn_cases", tmp_path, package="loops.work", ranks=ranks, SEEDS=seeds)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:the script's last validation came before")
@pytest.mark.parametrize("seed", range(200, 200 + ROUNDS * len(LOADERS)))
def test_in_a_federation(monkeypatch, seed):
    habits = Habits.draw(seed)._replace(stops="never")
    draws = random.Random(seed)
    workers = draws.choice([2, 3, 8])
    gain = draws.choice([workers, draws.uniform(1.5, workers)])
    monkeypatch.setattr("quorate.programs.scaling.rule.find_gain", lambda *_: gain)

    def script(rank, distribute, pause):
        return run_script(habits, rank, partial(distribute, **STREAM), pause)

    require_one_machines_results(habits, run_in_federation(script, workers), gain, is_group=False)
