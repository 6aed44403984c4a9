"""Simulations need only the extras that their recipes use."""

import subprocess
import sys

import pytest

SCRIPT = """
import sys
sys.modules.update(dict.fromkeys(sys.argv[3:]))  # importing these now fails
from pathlib import Path
from quorate.runs import run
from quorate.runs.recipe.recipe import resolve

tables = {
    "workers": 3,
    "task": {"name": "breast_cancer"},
    "program": {"name": "federated", "rounds": 1, "cohort": 3, "batch": "full"},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "privacy": {"secure_aggregation": sys.argv[2] or False},
    "comparison": {"clients": 0, "pooled": False},
}
print(run.simulate(resolve(tables, "plain", Path()), 3, Path(sys.argv[1]))["steps"])
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protocol", "missing"), [("", ["grpc", "cryptography", "tenseal"]), ("encrypted_proofs", ["grpc"])]
)
def test_a_federation_is_simulated_without_the_packages_of_real_ones(tmp_path, protocol, missing):
    command = [sys.executable, "-c", SCRIPT, str(tmp_path / "run"), protocol, *missing]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout.split()[-1:] == ["1"], done.stderr
