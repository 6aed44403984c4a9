"""Own loops, frameworks and FSDP2 on emulated GPUs; on real ones with `make test-gpu`."""

from __future__ import annotations

import os

import pytest

from tests.gpu.machine import IS_REAL, require_gpus
from tests.integrations.launch import require_cases_pass

LAUNCHES = [("loop_cases", 3), ("framework_cases", 3), ("sharded_cases", 6), ("node_cases", 4)]
LAUNCHES += [("cost_cases", 2), ("follower_cases", 2)]
if IS_REAL or os.environ.get("QUORATE_ALL_CASES") == "1":
    LAUNCHES += [("loop_cases", 2), ("framework_cases", 2), ("sharded_cases", 4)]


@pytest.mark.processes
@pytest.mark.parametrize(("module", "gpus"), LAUNCHES)
def test_all_cases_pass_on_gpus(module, gpus, tmp_path):
    require_gpus(gpus)
    # The ranks are forked, so imports must not initialise CUDA when they look for GPUs.
    require_cases_pass(module, tmp_path, package="gpu", ranks=gpus, PYTORCH_NVML_BASED_CUDA_CHECK="1")
