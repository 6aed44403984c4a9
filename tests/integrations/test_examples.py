"""The examples of frameworks. All but Ray's run in `test_lightning.py` and `test_transformers.py`."""

from __future__ import annotations

import ast
import difflib
import subprocess
import sys

import pytest

from tests.integrations.launch import EXAMPLES, require_cases_pass, without_quorate

ISOLATED = ("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")
"""The prefix of a command that has no network but loopback."""


@pytest.mark.parametrize("path", sorted(EXAMPLES.glob("*.py")), ids=lambda path: path.stem)
def test_an_example_differs_from_its_script_for_ddp_in_two_lines(path):
    ours = path.read_text()
    ddp = without_quorate(ours)  # which the cases run as their reference
    lines = ([line.strip() for line in text.splitlines()] for text in (ddp, ours))
    assert sum(line[0] in "+-" for line in difflib.ndiff(*lines)) == 2
    assert not [each for each in ast.parse(ddp).body[1:] if "quorate" in ast.unparse(each).lower()]


@pytest.mark.processes
def test_importing_the_package_imports_no_framework():
    script = "import sys, quorate.integrations; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout.split()
    assert not {"lightning", "transformers", "trl", "accelerate", "ray"} & set(loaded)


@pytest.mark.slow
@pytest.mark.processes
def test_the_cases_of_ray_train_pass_on_two_workers(tmp_path):
    if subprocess.run(["env", *ISOLATED, "true"], capture_output=True, check=False).returncode:
        pytest.skip("Ray needs a network namespace of its own")
    loopback = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0", "GLOO_SOCKET_IFNAME": "lo"}
    # By default, Ray lowers its workers' priority, and the tests that run beside them get almost all CPU time.
    timing = {"RAY_worker_niceness": "0", "RAY_TRAIN_HEALTH_CHECK_INTERVAL_S": "0.2"}
    require_cases_pass("ray_cases", tmp_path, ISOLATED, **timing, **loopback)
