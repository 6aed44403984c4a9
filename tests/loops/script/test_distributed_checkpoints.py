from __future__ import annotations

import pickle
import subprocess
import sys
from types import SimpleNamespace

import pytest
from torch.distributed.checkpoint import _async_process_executor as executor
from torch.distributed.checkpoint.metadata import Metadata

from quorate.loops.script.distributed_checkpoints import adapt_saving

CHECKPOINTER = """
import pickle, sys, torch
from torch.distributed.checkpoint import DefaultSavePlanner

request = pickle.load(sys.stdin.buffer)
planner = request.planner or DefaultSavePlanner()
planner.set_up_planner({"exp_avg": torch.zeros(3), "exp_avg_sq": torch.zeros(3)})
plans, _ = planner.create_global_plan([planner.create_local_plan() for rank in range(2)])
print([len(each.items) for each in plans])
"""


@pytest.mark.slow
@pytest.mark.processes
def test_the_checkpointer_process_takes_both_moments_from_the_first_rank():
    adapt_saving()
    sent = []
    process = SimpleNamespace(_send=sent.append, _wait_for_response=lambda: Metadata({}))
    executor._AsyncCheckpointProcess.save(process, staged_state_dict={}, planner=None)
    printed = subprocess.check_output([sys.executable, "-c", CHECKPOINTER], input=pickle.dumps(sent[0]))
    assert printed.strip() == b"[2, 0]"
