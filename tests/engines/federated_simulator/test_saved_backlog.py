"""A simulation with secure aggregation is resumed while updates are in flight."""

from pathlib import Path

import pytest
import torch
from torch import nn

from quorate import Task
from quorate.core.errors import QuorateWarning
from quorate.engines.federated_simulator.simulator import FederationSimulator
from quorate.federated.round_log import read_rounds
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import resolve

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("without_reports")]

ROUNDS = 7
BUFFERED = {"name": "fed_buff", "concurrency": 5, "buffer": 3}
LATE = {"name": "federated", "cohort": 3, "over_selection": 0.6, "late": "buffer"}


def task():
    x = torch.randn(120, 4, generator=torch.Generator().manual_seed(0))
    data = x, (x[:, 0] > 0).long()
    return Task(lambda: nn.Linear(4, 2), nn.functional.cross_entropy, data, data)


def recipe(program, privacy=None, **more):
    tables = {
        "workers": 6,
        "task": {"name": f"{__name__}:task"},
        "program": {"rounds": ROUNDS, **program},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "privacy": {"secure_aggregation": True} | (privacy or {}),
        "cluster": {"seconds_per_sample": {"name": "lognormal", "median": "1 ms", "sigma": 0.8}},
        "comparison": {"clients": 0},
        "diagnosis": {"trials": 0},
        "record": {"metrics": 1, "evaluate": 0, "checkpoint": 1},
    }
    return resolve(tables | more, "late", Path())


def stop_at(last):
    def stop(step, measures):
        if step >= last:
            raise KeyboardInterrupt

    return stop


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "privacy"),
    [
        (BUFFERED, {}),
        (BUFFERED, {"clip_norm": 0.3, "noise": "tree", "noise_multiplier": 1.0}),
        (LATE, {}),
        (LATE | {"cohort": 5, "over_selection": 0.0, "deadline": 0.02}, {}),
        (LATE | {"late": "drop", "cohort": 5}, {"secure_aggregation": "pairwise"}),
    ],
)
def test_a_run_that_is_resumed_again_and_again_has_the_rounds_of_an_uninterrupted_one(tmp_path, program, privacy):
    chosen = recipe(program, privacy)
    expected = runs.simulate(chosen, 6, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        runs.simulate(chosen, 6, tmp_path / "stopped", progress=stop_at(2))
    for step in range(4, ROUNDS):
        with pytest.raises(KeyboardInterrupt):
            runs.resume(tmp_path / "stopped", progress=stop_at(step))
    assert runs.resume(tmp_path / "stopped")["parameters_sha256"] == expected["parameters_sha256"]
    assert read_rounds(tmp_path / "stopped") == read_rounds(tmp_path / "whole")


@pytest.mark.parametrize("program", [BUFFERED, LATE])
def test_a_checkpoint_without_keys_is_resumed_with_a_warning_and_blames_no_client(tmp_path, monkeypatch, program):
    chosen = recipe(program, privacy={"secure_aggregation": {"name": "key_holders", "holders": 1}})
    with monkeypatch.context() as patched:
        patched.setattr(FederationSimulator, "_save_secure_aggregation", lambda self: {})
        with pytest.raises(KeyboardInterrupt):
            runs.simulate(chosen, 6, tmp_path / "run", progress=stop_at(3))
    with pytest.warns(QuorateWarning, match="updates in flight are discarded"):
        assert runs.resume(tmp_path / "run")["steps"] == ROUNDS
    assert "key" not in (tmp_path / "run" / "rounds.jsonl").read_text()
