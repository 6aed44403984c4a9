from __future__ import annotations

import pytest

from tests.commands import output_of

# A restart keeps the store of torchrun's agent, and resets the count of loops. A real one would be no reliable test,
# since gloo, too, may then read the addresses of the first attempt.
SCRIPT = """
import itertools, os, time
import torch
import quorate
from quorate.loops.group import joining

torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(64, 64)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for attempt in range(2):
    joining._VISITS = itertools.count()
    time.sleep(0.5 * int(os.environ["RANK"]))
    with quorate.distributed(model, optimizer, "streaming_sgd", scatter=True, codec="int4", timeout=30):
        for step in range(20):
            optimizer.zero_grad()
            model(torch.randn(4, 64)).square().mean().backward()
            optimizer.step()
    torch.distributed.barrier()
torch.distributed.destroy_process_group()
"""
PAUSES = """
import os, signal, subprocess, time
import torch
import quorate

model = torch.nn.Linear(64, 64)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with quorate.distributed(model, optimizer, "streaming_sgd", codec="int2", timeout=10):
    for step in range(20):
        optimizer.zero_grad()
        model(torch.randn(4, 64)).square().mean().backward()
        optimizer.step()
        if step == 5:  # a validation on both ranks
            time.sleep(12)
        if step == 12 and os.environ["RANK"] == "1":
            subprocess.Popen(["sh", "-c", f"sleep 7; kill -CONT {os.getpid()}"])
            signal.raise_signal(signal.SIGSTOP)
"""


@pytest.mark.processes
@pytest.mark.slow
def test_a_loop_survives_a_long_idle_time_and_a_pause_within_its_timeout(tmp_path):
    (tmp_path / "train.py").write_text(PAUSES)
    torchrun = ("torch.distributed.run", "--standalone", "--nproc-per-node", "2")
    status, _, err = output_of(tmp_path / "train.py", module=torchrun, OMP_NUM_THREADS=1)
    assert status == 0, err


@pytest.mark.slow
@pytest.mark.processes
def test_a_loop_reads_no_addresses_from_before_a_restart(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    torchrun = ("torch.distributed.run", "--standalone", "--nproc-per-node", "2")
    status, _, err = output_of(tmp_path / "train.py", module=torchrun, OMP_NUM_THREADS=1)
    assert status == 0, err
