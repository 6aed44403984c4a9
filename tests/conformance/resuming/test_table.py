from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.integrations.launch import ROOT


def sample(*words, every, is_slow=True):
    """Return the arguments for some cells; a stride of 5 or 7 meets all moments and numbers of nodes."""
    stride = 1 if os.environ.get("QUORATE_ALL_CASES") == "1" else every
    marks = [pytest.mark.slow] if is_slow else []
    return pytest.param([*words, f"--every={stride}"], id=" ".join(words), marks=marks)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "words",
    [
        sample("own loop", "full", "group", every=7, is_slow=False),
        sample("own loop", "dcp", "group", every=5),
        sample("own loop", "group", "AdamW8bit", every=5),
        sample("after the loop", every=3),
        sample("container", every=5),
        sample("own loop", "diloco", every=3),
        sample("own loop", "group", "--gpus", every=29),
        sample("federation", every=5),
        sample("Trainer", every=4),
        sample("Lightning", every=5),
        sample("Accelerate", every=5),
    ],
)
def test_a_resumed_run_has_the_clock_and_the_schedule_of_an_uninterrupted_one(words):
    command = [sys.executable, "-m", "tests.conformance.resuming", *words]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
