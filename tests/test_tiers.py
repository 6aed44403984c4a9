"""The plugin that selects tiers of tests and checks skips."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests import tiers

ROOT = Path(__file__).parents[1]
TESTS = """
import pytest

def test_quick(): pass
@pytest.mark.integration
def test_longer(): pass
@pytest.mark.processes
def test_process(): pass
@pytest.mark.processes
@pytest.mark.engine_run
def test_engine(): pass
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(200))
def test_seeds(seed): pass
@pytest.mark.promise
@pytest.mark.parametrize("size", [1, pytest.param(1000, marks=pytest.mark.slow)])
def test_promise(size): pass
def test_gpu(): pytest.skip("needs a GPU")
@pytest.mark.xfail
def test_known(): assert False
"""
ALLOWED = '[[skip]]\ntests = ["test_a.py::test_gpu"]\nmessage = "needs a GPU"\nreason = "none here"\n'


@pytest.fixture
def project(tmp_path):
    shutil.copy(tiers.__file__, tmp_path / "conftest.py")
    (tmp_path / "pytest.ini").write_text("[pytest]\n")
    (tmp_path / "test_a.py").write_text(TESTS)
    (tmp_path / "allowed_skips.toml").write_text(ALLOWED)
    return tmp_path


def run_pytest(folder, *words):
    command = [sys.executable, "-m", "pytest", "-p", "no:hypothesispytest", *words]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    return done.returncode, done.stdout


def collect(folder, *words):
    return set(re.findall(r"^test_a.py::test_(\S+)$", run_pytest(folder, "--collect-only", "-q", *words)[1], re.M))


@pytest.mark.processes
def test_each_test_is_in_one_tier_and_each_slow_one_in_one_part(project):
    slow = {f"seeds[{seed}]" for seed in range(200)}
    always = {"longer", "process", "promise[1]", "promise[1000]"}
    assert collect(project, "--tier", "quick") == {"quick", "engine", "gpu", "known"}
    assert collect(project, "--tier", "release") == slow
    third = {each for each in slow if tiers.find_part(f"test_a.py::test_{each}") == 3}
    assert 0 < len(third) < 20
    assert collect(project, "--tier", "release", "--part", "3") == third
    assert collect(project, "--tier", "rest", "--part", "3") == always | third
    assert {tiers.find_part(each) for each in slow} == set(range(1, 25))


@pytest.mark.processes
def test_the_commit_chooses_the_part_and_the_run_says_how_to_repeat_it(project):
    git = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.org"]
    subprocess.run([*git, "init", "--quiet"], cwd=project, check=True)
    subprocess.run([*git, "commit", "--quiet", "--allow-empty", "--message", "First"], cwd=project, check=True)
    part = int(subprocess.check_output([*git, "rev-parse", "HEAD"], cwd=project), 16) % 24 + 1
    _, out = run_pytest(project, "--tier", "rest", "-n", "1", "-v")
    assert f"make test-release PART={part}" in out
    assert {tiers.find_part(each) for each in re.findall(r"PASSED (\S+seeds\S+)", out)} == {part}


@pytest.mark.processes
@pytest.mark.parametrize("workers", ["0", "1"])
def test_a_skip_that_is_not_listed_fails_the_run(project, workers):
    assert run_pytest(project, "--strict-skips", "-n", workers)[0] == 0
    (project / "test_b.py").write_text("import pytest\npytest.importorskip('absent', reason='needs absent')\n")
    (project / "test_c.py").write_text("import pytest\ndef test_gpu(): pytest.skip('needs a GPU')\n")
    status, out = run_pytest(project, "--strict-skips", "-n", workers)
    assert status == 1
    assert "\ntest_b.py: needs absent\ntest_c.py::test_gpu: needs a GPU\nhint:" in out


def test_each_allowed_skip_has_a_reason():
    for each in tomllib.loads(tiers.ALLOWED_SKIPS.read_text())["skip"]:
        assert each.keys() == {"tests", "message", "reason"}
        assert each["reason"]
        assert all((ROOT / prefix.partition("::")[0]).exists() for prefix in each["tests"])
