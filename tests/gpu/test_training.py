"""Own loops, frameworks and FSDP2 on emulated GPUs; on real ones with `make test-gpu`."""

from __future__ import annotations

import os

import pytest

from tests.gpu.machine import IS_REAL, require_gpus
from tests.integrations.launch import in_tiers, require_cases_pass

LAUNCHES = [("framework_cases", 3), ("sharded_cases", 6), ("node_cases", 4)]
LAUNCHES += [("cost_cases", 2), ("follower_cases", 2)]
if IS_REAL or os.environ.get("QUORATE_ALL_CASES") == "1":
    LAUNCHES += [("loop_cases", 2), ("framework_cases", 2), ("sharded_cases", 4)]


def launch(module, gpus, folder, tiers=None):
    require_gpus(gpus)
    # The ranks are forked, so imports must not initialise CUDA when they look for GPUs.
    require_cases_pass(module, folder, package="gpu", ranks=gpus, tiers=tiers, PYTORCH_NVML_BASED_CUDA_CHECK="1")


@pytest.mark.slow
@pytest.mark.processes
@in_tiers("ci", "release")
def test_own_loops_train_on_three_gpus(tmp_path, tiers):
    launch("loop_cases", 3, tmp_path, tiers)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(("module", "gpus"), LAUNCHES)
def test_all_cases_pass_on_gpus(module, gpus, tmp_path):
    launch(module, gpus, tmp_path)
