"""What is decided before a pipeline runs, and what is refused."""

from __future__ import annotations

import pytest

from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.pipelines import planning
from quorate.runs.pipelines.planning import resolve_pipeline
from quorate.training.splitting.pass_times import PassTime, UnitTimes
from tests.runs.pipelines.recipes import recipe

FAST_LINKS = {"seconds_per_sample": 1e-3, "uplink": float("inf"), "downlink": float("inf"), "latency": 0.0}


def decide(chosen, *, simulated=True):
    return resolve_pipeline(
        chosen, chosen.workers, chosen.training(chosen.workers, None, divided=True), simulated=simulated
    )


@pytest.mark.slow
@pytest.mark.parametrize(("fixed", "expected"), [(0.0, 32), (1e-3, 8), (1.0, 1)])
def test_the_number_of_micro_batches_is_that_of_the_formula(fixed, expected, tmp_path, monkeypatch):
    """Least m (F(b / m) + B(b / m)) (1 + (p - 1) / m), where a pass has a fixed time and one for each sample."""
    times = UnitTimes(PassTime(fixed / 3, 1e-3 / 3), PassTime(fixed * 2 / 3, 2e-3 / 3))
    monkeypatch.setattr(planning, "measure_unit_times", lambda *_: {str(unit): times for unit in range(12)})
    chosen, facts = decide(recipe(tmp_path, program={"micro_batches": "auto"}, cluster=FAST_LINKS), simulated=False)

    def seconds(m):
        return m * (fixed + 1e-3 * 32 / m) * (1 + 2 / m)

    found = chosen.tables["program"]["micro_batches"]
    assert found == facts[planning.KEY]["micro_batches"]
    assert found == min((m for m in range(1, 33) if m % 3 == 0 or 32 % m == 0), key=seconds) == expected


@pytest.mark.integration
def test_automatic_micro_batch_count_is_stored_with_the_run(tmp_path, without_reports):
    chosen = recipe(tmp_path, program={"micro_batches": "auto", "steps": 1})
    runs.simulate(chosen, 3, tmp_path / "run")
    kept = run_folder.read_run_recipe(tmp_path / "run").tables["program"]["micro_batches"]
    assert kept == run_folder.read(tmp_path / "run")[planning.KEY]["micro_batches"] > 1


@pytest.mark.integration
def test_a_measured_cut_is_written_down(tmp_path, monkeypatch):
    slow, fast = (UnitTimes(PassTime(0.0, by), PassTime(0.0, by)) for by in (6.0, 1.0))
    monkeypatch.setattr(
        planning, "measure_unit_times", lambda *_: {"0": slow} | {str(unit): fast for unit in range(1, 12)}
    )
    chosen = recipe(tmp_path, cut={"name": "balanced", "costs": "measured"}, cluster=FAST_LINKS)
    assert decide(chosen)[0] is chosen  # a simulation counts multiplications
    assert decide(chosen, simulated=False)[0].tables["cut"] == {"name": "at", "units_before": [1, 7]}
