import tomllib

import pytest

from tests.packaging.lowest import JOBS, ROOT, TOOLS, choose_versions, find_mismatches, lowest_versions, run_job

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = {name: each for name, each in PROJECT["optional-dependencies"].items() if name not in TOOLS}


def test_the_lowest_version_is_the_lower_bound():
    requirements = ["a>=1.2,<2", "b-c<3,>=2.0.1", "d==4; python_version == '3.12'", "a>=1.2"]
    assert lowest_versions(requirements) == {"a": "1.2", "b-c": "2.0.1", "d": "4"}


@pytest.mark.parametrize("requirements", [["a"], ["a<2"], ["a; python_version>=3.11"], ["a>=1", "a>=2"]])
def test_a_missing_or_ambiguous_bound_is_refused(requirements):
    with pytest.raises(SystemExit, match="lower bound"):
        lowest_versions(requirements)


def test_only_torch_is_taken_from_the_constraints_and_only_on_request():
    lowest = {"torch": "1.0", "numpy": "1.0"}
    assert choose_versions(lowest, "lowest") == lowest
    assert choose_versions(lowest, "newest") == {}
    pinned = choose_versions(lowest, "pinned-torch")
    assert f"torch=={pinned.pop('torch')}" in (ROOT / "constraints.txt").read_text().splitlines()
    assert pinned == {"numpy": "1.0"}


def test_other_installed_versions_are_named():
    wanted = {"torch": "2.13", "tomli-w": "1.1", "rich": "13", "plotly": "6", "scipy": "1.1"}
    installed = {"torch": "2.13.0+cpu", "Tomli_W": "1.1.0", "rich": "13.0.1", "scipy": "1.10"}
    assert find_mismatches(wanted, installed) == [
        "rich: 13.0.1 is installed, not 13",
        "plotly: nothing is installed, not 6",
        "scipy: 1.10 is installed, not 1.1",
    ]


def test_every_dependency_has_one_lower_bound_and_every_extra_a_job():
    assert lowest_versions([*PROJECT["dependencies"], *(each for extra in EXTRAS.values() for each in extra)])
    assert set(EXTRAS) <= {path.stem for path in JOBS.glob("*.sh")}


@pytest.mark.processes
def test_a_job_fails_at_its_first_failing_command(tmp_path):
    assert run_job(tmp_path, "good", 'test -z "$(ls -A)${PYTHONPATH:-}"')
    assert not run_job(tmp_path, "bad", "false\ntrue")
