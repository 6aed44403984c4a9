"""Workers that divide the steps of drawn scripts get the results of one process, with both transports."""

from __future__ import annotations

import os
from functools import partial

import pytest

from tests.integrations.launch import require_cases_pass
from tests.loops.transports import run_in_federation
from tests.loops.work.accumulating_scripts import (
    CADENCES,
    Habits,
    require_one_machines_model,
    require_one_machines_schedule,
    run_script,
    run_text,
)
from tests.loops.work.division_cases import write_loop

ROUNDS = 10 if os.environ.get("QUORATE_ALL_CASES") else 2


@pytest.mark.processes
@pytest.mark.parametrize(("ranks", "first"), [(3, 0), pytest.param(4, 1000, marks=pytest.mark.slow)])
@pytest.mark.parametrize("part", [slice(2), slice(2, 4), slice(4, None)], ids=["first", "second", "rest"])
def test_in_a_process_group(tmp_path, ranks, first, part):
    seeds = f"{first} {first + ROUNDS * len(CADENCES)}"
    require_cases_pass("division_cases", tmp_path, package="loops.work", ranks=ranks, part=part, SEEDS=seeds)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("ranks", "seeds"),
    [
        (2, "0 1000" if os.environ.get("QUORATE_ALL_CASES") else "0 24"),
        pytest.param(3, "1000 1040", marks=pytest.mark.slow),
    ],
)
def test_scripts_that_are_written_from_parts(tmp_path, ranks, seeds):
    require_cases_pass("written_cases", tmp_path, package="loops.work", ranks=ranks, SEEDS=seeds)


def run_workers(habits, workers, **settings):
    def script(rank, distribute, pause):
        return run_script(habits, partial(distribute, **settings), pause)

    return run_in_federation(script, workers)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2000, 2000 + ROUNDS * len(CADENCES) // 2))
def test_a_federation_that_averages_gradients_gets_one_machines_model(seed):
    habits = Habits.draw(seed)._replace(loader="list")  # the workers can't compare their loaders' generators
    plain = run_script(habits)
    for run in run_workers(habits, 3, program="synchronous_sgd", divide=True, steps=len(plain.rates)):
        require_one_machines_model(plain, run, tolerance=1e-6)


@pytest.mark.parametrize("first", [0, 40])
def test_workers_of_a_federation_run_all_forward_passes_once_a_loss_depends_on_the_last_one(first):
    lines = f"loss = run.loss(batch, 'mean'); (loss * (last if epoch or index > {first} else 1)).backward()"
    text = write_loop(f"{lines}; last = loss.item(); run.events.append(batch.tolist())")

    def script(rank, distribute, pause):
        return run_text(text, partial(distribute, program="synchronous_sgd", divide=True, steps=24))

    for run in run_in_federation(script, 4):
        assert run.events[48:] == run_text(text).events[48:]


@pytest.mark.parametrize("cadence", ["index", "inner loop"])
def test_a_server_divides_the_steps_of_auto(cadence):
    habits = Habits(cadence, count=4, length=96, optimizer="AdamW")
    plain = run_script(habits)
    for run in run_workers(habits, 4, program="auto", steps=len(plain.rates)):
        require_one_machines_schedule(plain, run)
        assert len(run.batches) < 0.4 * len(plain.batches)
