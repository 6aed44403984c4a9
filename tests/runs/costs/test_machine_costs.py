"""What a run costs each client and the server, counted from the recipe and from the model."""

from __future__ import annotations

import pytest

from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import load
from tests.commands import write_recipe

PARAMETERS = 64 * 64 + 64, 64 * 10 + 10  # of the two linear layers of `digits`
STEPS, BATCH = 20, 32


def costs(folder, ready, **changes):
    recipe = load(write_recipe(folder, changes, ready))
    result = runs.simulate(recipe, recipe.workers, folder / "run")
    assert run_folder.read(folder / "run")["result"]["costs"] == result["costs"]
    return result, result["costs"]


@pytest.mark.integration
def test_workers_without_a_server_share_all_costs(tmp_path):
    result, found = costs(tmp_path, "first_run")
    worker = found["worker"]
    assert found["server"] is None
    assert worker["machines"] * worker["sent_bytes"] == result["bytes"]
    assert worker["samples"] == STEPS * BATCH
    assert worker["computing_seconds"] == pytest.approx(STEPS * BATCH * 100e-6)
    assert worker["parameter_bytes"] == 4 * sum(PARAMETERS)


@pytest.mark.integration
@pytest.mark.parametrize("last", [0, 1])
def test_split_learning_divides_the_samples_by_the_multiplications_of_the_layers(last, tmp_path):
    program = {"name": "split_learning", "steps": STEPS, "batch": BATCH, "cut": 1, "last": last}
    task = {"name": "layers.py:layers"}
    (tmp_path / "layers.py").write_text(LAYERS)
    changes = {"program": program, "task": task, "distance_correlation": None}
    _, found = costs(tmp_path, "split_learning", **changes)
    clients, server = found["worker"], found["server"]
    assert (clients["machines"], server["machines"]) == (4, 1)
    assert 4 * clients["samples"] + server["samples"] == pytest.approx(STEPS * BATCH)
    sizes = [64 * 8 + 8, 8 * 32 + 32, 32 * 10 + 10]
    held = sizes[0] + last * sizes[2]
    assert clients["parameter_bytes"] == 4 * held
    assert 4 * clients["samples"] == pytest.approx(STEPS * BATCH * held / sum(sizes))


@pytest.mark.integration
def test_all_workers_of_a_pipeline_are_workers_and_share_the_model(tmp_path):
    program = {"name": "pipeline", "steps": STEPS, "batch": BATCH, "micro_batches": 4}
    _, found = costs(tmp_path, "first_run", workers=4, program=program, mesh={"data": 2})
    worker = found["worker"]
    assert found["server"] is None
    assert worker["machines"] == 4
    assert worker["parameter_bytes"] == 4 * sum(PARAMETERS) / 2
    assert worker["samples"] == pytest.approx(STEPS * BATCH / 2 + 2 * TESTED / 3 / 4)


TESTED = 359  # samples of each evaluation, whose forward passes take a third of a gradient


@pytest.mark.slow
@pytest.mark.processes
def test_real_processes_count_what_a_simulation_counts(tmp_path):
    _, simulated = costs(tmp_path, "split_learning", workers=2, distance_correlation=None)
    real = runs.processes(load(tmp_path / "split_learning.toml"), 2, tmp_path / "real")["costs"]
    for role in ("worker", "server"):
        assert real[role].pop("computing_seconds") > 0
        assert real[role] == pytest.approx({k: v for k, v in simulated[role].items() if k != "computing_seconds"})


LAYERS = """
from dataclasses import replace

from torch import nn

from quorate.tasks.digits import digits


def layers():
    return replace(digits(), model=lambda: nn.Sequential(nn.Linear(64, 8), nn.Linear(8, 32), nn.Linear(32, 10)))
"""


@pytest.mark.integration
def test_a_federation_s_clients_receive_what_the_server_sends(tmp_path):
    program = {"name": "federated", "rounds": 2, "cohort": 3, "epochs": 2, "batch": 32}
    (tmp_path / "federated").mkdir()
    changes = {"workers": 4, "program": program, "record": {"evaluate": 2}, "partition": {"name": "iid"}}
    _, found = costs(tmp_path, "federated/fed_avg", **changes)
    clients, server = found["worker"], found["server"]
    assert 4 * clients["received_bytes"] == server["sent_bytes"] == 2 * 3 * 4 * sum(PARAMETERS)
    assert 4 * clients["sent_bytes"] == server["received_bytes"] == server["sent_bytes"]
    assert 4 * clients["samples"] == pytest.approx(2 * 3 * 2 * 1438 / 4, rel=0.01)
    assert (server["computing_seconds"], server["samples"]) == (None, None)
