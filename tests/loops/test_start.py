from __future__ import annotations

import subprocess
import sys

import pytest

import quorate
from quorate.core.errors import QuorateError

SCRIPT = """
import quorate, torch
model = torch.nn.Linear(1, 1)
log = open("log", "w")
log.write("kept")
quorate.start(model, None)
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("end", "status", "says"),
    [("quorate.finish()", 0, None), ("", 1, "without `quorate.finish()` for `quorate.start` at"), ("1 / 0", 1, "Zero")],
)
def test_a_missing_finish_is_an_error_unless_another_one_has_ended_the_script(tmp_path, end, status, says):
    ended = subprocess.run([sys.executable, "-c", SCRIPT + end], cwd=tmp_path, capture_output=True, text=True)
    assert ended.returncode == status
    assert says in ended.stderr if says else not ended.stderr
    assert ("finish" in ended.stderr) == (not end)
    assert (tmp_path / "log").read_text() == "kept"


def test_finish_needs_a_start():
    with pytest.raises(QuorateError, match="has no loop to end"):
        quorate.finish()
