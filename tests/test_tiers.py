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
def test_listed(): pass
@pytest.mark.parametrize("size", [1, 1000])
def test_sizes(size): pass
@pytest.mark.processes
def test_process(): pass
@pytest.mark.processes
@pytest.mark.engine_run
def test_engine(): pass
@pytest.mark.slow
def test_slow(): pass
@pytest.mark.slow
def test_long(): pass
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_seeds(seed): pass
@pytest.mark.release
def test_marked(): pass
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
    (tmp_path / "integration.txt").write_text("# header\ntest_a.py::test_listed\ntest_a.py::test_sizes[1000]\n")
    listed = ("long", "seeds", "seeds[7]", "quick")
    (tmp_path / "release.txt").write_text("".join(f"test_a.py::test_{each}\n" for each in listed))
    (tmp_path / "allowed_skips.toml").write_text(ALLOWED)
    return tmp_path


def run_pytest(folder, *words):
    command = [sys.executable, "-m", "pytest", "-p", "no:hypothesispytest", *words]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    return done.returncode, done.stdout


@pytest.mark.processes
@pytest.mark.parametrize(
    ("tier", "expected"),
    [
        ("quick", {"quick", "sizes[1]", "engine", "gpu", "known"}),
        ("rest", {"listed", "sizes[1000]", "process", "slow", "seeds[0]"}),
        ("release", {"long", "marked", *(f"seeds[{seed}]" for seed in range(1, 8))}),
    ],
)
def test_each_test_is_in_one_tier(project, tier, expected):
    _, out = run_pytest(project, "--tier", tier, "--collect-only", "-q")
    assert set(re.findall(r"^test_a.py::test_(\S+)$", out, re.MULTILINE)) == expected


@pytest.mark.processes
@pytest.mark.parametrize("workers", ["0", "1"])
def test_a_skip_that_is_not_listed_fails_the_run(project, workers):
    assert run_pytest(project, "--strict-skips", "-n", workers)[0] == 0
    (project / "test_b.py").write_text("import pytest\npytest.importorskip('absent', reason='needs absent')\n")
    (project / "test_c.py").write_text("import pytest\ndef test_gpu(): pytest.skip('needs a GPU')\n")
    status, out = run_pytest(project, "--strict-skips", "-n", workers)
    assert status == 1
    assert "\ntest_b.py: needs absent\ntest_c.py::test_gpu: needs a GPU\nhint:" in out


def test_slow_functions_and_single_slow_cases_are_listed():
    seconds = {"a": 0.01, "b": 2.0, "c[1]": 0.01, "c[2]": 0.01, "c[3]": 2.0, "d[1]": 0.01, "d[2]": 2.0}
    seconds |= {f"e[{number}]": 0.1 for number in range(100)}
    assert list(tiers.select_integration_tests(seconds)) == ["b", "c[3]", "d", "e"]


@pytest.mark.parametrize("path", [tiers.INTEGRATION, tiers.RELEASE], ids=lambda path: path.stem)
def test_the_listed_tests_exist(path):
    names = {tuple(tiers.function_id(test).split("::")) for test in tiers.read_list(path)}
    sources = {file: (ROOT / file).read_text() for file, *_ in names if (ROOT / file).is_file()}
    gone = sorted("::".join(name) for name in names if f"def {name[-1]}(" not in sources.get(name[0], ""))
    assert gone == [], f"rename or remove these lines of tests/{path.name}"


def test_each_allowed_skip_has_a_reason():
    for each in tomllib.loads(tiers.ALLOWED_SKIPS.read_text())["skip"]:
        assert each.keys() == {"tests", "message", "reason"}
        assert each["reason"]
        assert all((ROOT / prefix.partition("::")[0]).exists() for prefix in each["tests"])
