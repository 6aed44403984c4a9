"""The machines of a pipeline's stages."""

from __future__ import annotations

import pytest

from quorate.core.cluster import Cluster
from quorate.core.prng import Rand
from quorate.exchange.codecs.int8 import Int8
from quorate.runs.recipe.tables.machines import bytes_of_parameter, machine_speeds, sent_bytes
from quorate.training.optimizer import Optimizer
from tests.runs.pipelines.recipes import UNEQUAL, recipe


@pytest.mark.parametrize(
    ("optimizer", "local_steps", "bytes"),
    [
        (Optimizer("sgd"), 1, 8),
        (Optimizer("sgd", {"lr": 0.1, "momentum": 0.9}), 1, 12),
        (Optimizer("adam"), 1, 16),
        (Optimizer("adam", clip_norm=1.0), 4, 20),
    ],
)
def test_a_parameter_takes_its_value_gradient_and_optimizer_state(optimizer, local_steps, bytes):
    assert bytes_of_parameter(optimizer, local_steps) == bytes


def test_stage_gets_the_slowest_speed_and_least_memory_of_its_replicas(tmp_path):
    cluster = UNEQUAL | {"memory": "1 GB", "node": [*UNEQUAL["node"], {"ranks": [3], "memory": "1 MB"}]}
    machines, micro_batches = recipe(tmp_path, workers=4, mesh={"data": 2}, cluster=cluster).machines(2)
    assert [machine.seconds for machine in machines] == [0.04, 0.02]
    assert [machine.memory for machine in machines] == [1e9, 1e6]
    assert [machine.held for machine in machines] == [2 * 4, 4]
    assert micro_batches == 8


def test_unknown_speeds_default_to_the_known_ones():
    cluster = Cluster(seconds_per_sample="measured", node=[{"ranks": [1], "seconds_per_sample": 0.5}])
    assert machine_speeds(cluster, 3, Rand(0)) == [0.5, 0.5, 0.5]
    assert machine_speeds(Cluster(seconds_per_sample="measured"), 2, Rand(0)) == [1.0, 1.0]


def test_codecs_make_activations_smaller():
    assert sent_bytes(Int8(), 4e4) < 0.3 * 4e4
