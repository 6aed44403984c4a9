"""What each stage of a pipeline holds."""

from __future__ import annotations

import pytest

from quorate.runs.pipelines.division import division
from tests.runs.pipelines.recipes import recipe


@pytest.mark.integration
def test_memory_is_that_of_parameters_and_of_activations_until_their_backward_pass(tmp_path):
    chosen = recipe(tmp_path, optimizer={"name": "adam"}, program={"micro_batches": 4})
    stages = division(chosen, 3, chosen.training(3, None, divided=True)).stages
    parameters, activations = 4 * (8 * 8 + 8), 4 * 8 * 8 * 4  # of four layers, for micro-batches of 8 samples
    assert [stage.memory for stage in stages] == [16 * parameters + held * activations for held in (3, 2, 1)]
