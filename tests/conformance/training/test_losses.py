"""Every way to divide a batch gives the result of a plain loop on the whole batch.

`QUORATE_ALL_CASES=1` runs all combinations of losses and ways; otherwise, a seeded sample.
"""

from __future__ import annotations

import json
import os
import random
from itertools import product

import pytest
import torch
from safetensors.torch import load_file

import quorate
from quorate.tasks import own_loss
from tests.conformance.training import losses
from tests.conformance.training.losses import LOSSES, SAMPLES

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("without_reports")]
STEPS, LR = 3, 0.05
FULL = {"batch": "full"}
WAYS = {  # workers, program, other tables; 5 workers or parts are unequal
    "accumulate 5": (1, FULL, {"training": {"accumulate": 5}}),
    "accumulate 12": (1, FULL, {"training": {"accumulate": 12}}),
    "6 workers": (6, FULL, {}),
    "5 workers, accumulate 2": (5, FULL, {"training": {"accumulate": 2}}),
    "l2": (4, FULL, {"training": {"accumulate": 2}}),
    "lazy": (5, FULL, {}),
    "lazy, accumulate": (1, FULL, {"training": {"accumulate": 5}}),
    "load balancing": (3, {**FULL, "load_balancing": True}, {}),
    "parameter_server": (5, {**FULL, "name": "parameter_server", "servers": 2}, {}),
    "lazy parameter_server": (4, {**FULL, "name": "parameter_server", "colocated": False}, {}),
    "sharded states": (5, {**FULL, "name": "sharded_sgd"}, {}),
    "coded_sgd": (6, {**FULL, "name": "coded_sgd"}, {}),
    "divided sharded": (5, {**FULL, "name": "sharded_sgd", "shards": "parameters"}, {}),
    "divided pipeline": (2, {"name": "pipeline", "batch": SAMPLES, "micro_batches": 5}, {}),
    "divided copies": (6, {"name": "pipeline", "batch": 4, "micro_batches": 3}, {"mesh": {"data": 3, "stage": 2}}),
}
CASES = [(name, way) for name, way in product(LOSSES, WAYS) if LOSSES[name][1] is not own_loss or "divided" not in way]
if not os.environ.get("QUORATE_ALL_CASES"):
    shuffled = random.Random(0).sample(CASES, len(CASES))
    varying = [each for each in shuffled if each[0] not in losses.PROPORTIONAL]
    CASES = sorted({*{each[0]: each for each in shuffled}.values(), *{each[1]: each for each in varying}.values()})


def train(name, way, out, engine="simulate"):
    workers, program, tables = WAYS[way]
    task = {"name": f"{losses.__name__}:by_number", "number": list(LOSSES).index(name), "lazy": "lazy" in way}
    recipe = {
        "workers": workers,
        "task": task | {"l2": 0.1 * (way == "l2")},
        "program": {"name": "synchronous_sgd", "steps": STEPS, **program},
        "optimizer": {"name": "sgd", "lr": LR},
        "record": {"metrics": 1},
        "diagnosis": {"trials": 0.0},
    }
    quorate.run(recipe | tables, out=out, **{engine: workers})
    lines = [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]
    return load_file(out / "parameters.safetensors"), [each["train_loss"] for each in lines if each["step"]]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "way"), CASES)
def test_equals_a_plain_loop_on_the_whole_batch(name, way, tmp_path):
    parameters, recorded = train(name, way, tmp_path / "run")
    expected, curve = losses.plain_loop(name, STEPS, LR, 0.1 * (way == "l2"))
    torch.testing.assert_close(parameters, dict(expected), rtol=1e-9, atol=1e-11)
    assert recorded == pytest.approx(curve, rel=1e-6)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("name", ["tokens", "masked mean"])
def test_real_processes_give_the_bits_of_the_simulator(name, tmp_path, monkeypatch):
    monkeypatch.setitem(WAYS, "two", (2, FULL, {"training": {"accumulate": 4}}))
    simulated, real = train(name, "two", tmp_path / "simulated"), train(name, "two", tmp_path / "real", "workers")
    torch.testing.assert_close(real[0], simulated[0], rtol=0, atol=0)
    assert real[1] == pytest.approx(losses.plain_loop(name, STEPS, LR)[1], rel=1e-6)
