from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.runs.recipe import recipe
from quorate.runs.run import simulate
from tests.copies import copying

EXAMPLES = Path(__file__).parents[1] / "examples"


def run(command: list[str], folder: Path) -> str:
    with copying("all"):
        done = subprocess.run(
            [sys.executable, *command], cwd=folder, capture_output=True, text=True, timeout=200, check=False
        )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.integration
def test_a_user_defined_task_is_learned(tmp_path):
    for name in ("own_task.py", "own_task.toml"):
        shutil.copy(EXAMPLES / name, tmp_path)
    printed = run(["-m", "quorate", "run", "own_task.toml"], tmp_path)
    found = re.search(r"test accuracy ([0-9.]+)", printed)
    assert found is not None
    assert float(found[1]) >= 0.95


@pytest.mark.integration
def test_a_user_defined_algorithm_runs_and_with_no_weight_is_federated_averaging(tmp_path):
    shutil.copy(EXAMPLES / "own_algorithm.py", tmp_path)
    own = (EXAMPLES / "own_algorithm.toml").read_text()
    texts = {
        "own": own,
        "no weight": own.replace("own = 0.2", "own = 0.0"),
        "average": own.replace('name = "own_algorithm.py:Halfway"\nown = 0.2', 'name = "fed_avg"'),
    }
    results = {}
    for name, text in texts.items():
        read = recipe.parse(f"{text}\n[comparison]\nclients = 0\n", name, tmp_path)
        results[name] = simulate(read, read.workers, tmp_path / name)
    hashes = [results[name]["parameters_sha256"] for name in texts]
    assert hashes[0] != hashes[1] == hashes[2]
    assert results["own"]["accuracy"] > 0.8


def on_two_processes(words: list[str], folder: Path) -> None:
    """Run an example that prints a line per rank: both end with one model that has learned."""
    printed = run(["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", *words], folder)
    ranks = re.findall(r"rank (\d): test accuracy ([0-9.]+), parameters add up to ([-0-9.]+)", printed)
    assert sorted(rank for rank, _, _ in ranks) == ["0", "1"]
    assert len({total for _, _, total in ranks}) == 1
    assert all(float(accuracy) > 0.9 for _, accuracy, _ in ranks)


@pytest.mark.slow
@pytest.mark.processes
def test_a_user_defined_loop_trains_one_model_on_two_processes(tmp_path):
    on_two_processes([str(EXAMPLES / "own_loop.py")], tmp_path)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("buckets", [[], ["several"]])
def test_a_ddp_script_gains_a_codec_by_two_changed_lines(buckets, tmp_path):
    on_two_processes([str(EXAMPLES / "ddp_hook.py"), *buckets], tmp_path)
    marked = [line for line in (EXAMPLES / "ddp_hook.py").read_text().splitlines() if "hook" in line and "# " in line]
    assert [line[-3:] for line in marked] == ["# 1", "# 2"]


@pytest.mark.slow
@pytest.mark.processes
def test_private_prediction_example_reveals_classes_to_rank_0_only(tmp_path):
    script = str(EXAMPLES / "private_prediction.py")
    printed = run(["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "4", script], tmp_path)
    ((rank, accuracy),) = re.findall(r"rank (\d): accuracy ([0-9.]+)", printed)
    assert rank == "0"
    assert float(accuracy) > 0.85


@pytest.mark.slow
def test_a_plain_loop_leaves_a_proof_that_is_accepted(tmp_path):
    run([str(EXAMPLES / "proof.py")], tmp_path)
    checked = ["-m", "quorate", "proof", "verify", "proof", f"{EXAMPLES / 'proof.py'}:agreed", "--nonce", "c0ffee"]
    assert "accepted: 10 of 10 segments" in run(checked, tmp_path)


def test_examples_are_short():
    for path in EXAMPLES.glob("*.py"):
        assert len(path.read_text().splitlines()) <= 40, path.name


@pytest.mark.slow
def test_camera_example_predicts_with_and_without_the_cloud(tmp_path):
    printed = run([str(EXAMPLES / "camera.py")], tmp_path)
    assert (printed.count("│ cloud "), printed.count("│ device ")) == (8, 8)
