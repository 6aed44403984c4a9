"""What users install: the wheel, the container, and the commands that the manual and the messages give them."""

import re
import shutil
import subprocess
import sys
import zipfile

import pytest

from tests.packaging.lowest import ROOT, copy_sources


@pytest.fixture(params=["Containerfile", "worker.Containerfile"])
def containerfile(request):
    return (ROOT / "examples/federation" / request.param).read_text()


def build_wheel(source):
    """Build a wheel in a folder, and return the names of its files."""
    build = "from setuptools.build_meta import build_wheel; build_wheel('dist')"
    subprocess.run([sys.executable, "-c", build], cwd=source, check=True, capture_output=True)
    with zipfile.ZipFile(next((source / "dist").iterdir())) as wheel:
        return set(wheel.namelist())


@pytest.mark.processes
@pytest.mark.integration
def test_the_wheel_has_every_file_of_the_package(tmp_path):
    copy_sources(tmp_path)
    for name in ("runs/templates/new/page.html", "analyses/page.css", "cli/page.js"):
        (tmp_path / "quorate" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "quorate" / name).touch()
    files = {each.relative_to(tmp_path).as_posix() for each in (tmp_path / "quorate").rglob("[!.]*") if each.is_file()}
    assert files | {"quorate/bundled/recipes/first_run.toml"} <= build_wheel(tmp_path)


def copied_into_the_container(containerfile):
    return [name for line in re.findall(r"^(?:COPY|ADD) (.+) \S+$", containerfile, re.M) for name in line.split()]


def test_the_container_gets_no_folder_in_which_a_site_keeps_keys_or_data(containerfile):
    assert {name for name in copied_into_the_container(containerfile) if not (ROOT / name).is_file()} == {
        "quorate",
        "recipes",
        "clusters",
    }


@pytest.mark.processes
@pytest.mark.slow
def test_the_files_of_the_container_are_enough_to_build_the_package(tmp_path, containerfile):
    for name in copied_into_the_container(containerfile):
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, tmp_path / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(ROOT / name, tmp_path)
    for name in re.findall(r"mkdir /source/(\w+)", containerfile):
        (tmp_path / name).mkdir()
    assert "quorate/sites/home/site.py" in build_wheel(tmp_path)


@pytest.mark.parametrize(
    "file", ["docs/sites.md", "docs/details/site-operation.md", "examples/federation/Containerfile"]
)
def test_a_site_is_installed_with_the_extras_that_recipes_need(file):
    extras = re.findall(r"\[(federation[\w,-]*)\]'", (ROOT / file).read_text())
    assert extras
    assert all({"differential-privacy", "studies"} <= set(each.split(",")) for each in extras)


@pytest.mark.integration
def test_nothing_tells_users_to_install_the_package_by_its_name():
    """The name is not registered on PyPI, so anybody could publish a package under it."""
    patterns = ("README.md", "docs/**/*.md", "examples/**/*.md", "recipes/**/*.toml", "quorate/**/*.py")
    files = [path for pattern in patterns for path in ROOT.glob(pattern)]
    by_name = re.compile(r"quorate-ml\[|pip install \W?quorate-ml")
    assert [path for path in files if by_name.search(path.read_text())] == []
