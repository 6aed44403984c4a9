"""Each top-level name has an example that prints what it shows."""

import subprocess
import sys

import pytest

import quorate
from tests.docs import python_examples

NAMES = [name for name in quorate.__all__ if name != "Driven"]  # another name of `DistributedLoop`
UNDER_TORCHRUN = [name for name in NAMES if python_examples.needs_torchrun(name)]


@pytest.mark.integration
@pytest.mark.parametrize("name", [name for name in NAMES if name not in UNDER_TORCHRUN])
def test_example_in_one_process(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    python_examples.run_example(name)


@pytest.mark.processes
def test_examples_on_two_processes(tmp_path):
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    command = [*launcher, python_examples.__file__, *UNDER_TORCHRUN]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=180)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count(" works on rank ") == 2 * len(UNDER_TORCHRUN)
