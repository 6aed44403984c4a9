"""The package and the manual of the latest release, taken from the git history."""

from __future__ import annotations

import compileall
import io
import os
import subprocess
import tarfile
import tempfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
COMMITS = {"0.9": "bdd8d333"}
MANUAL = ("README.md", "docs", "examples", "recipes", "clusters")


def extract_release(release: str) -> Path:
    """Return a folder with the files of a release. It is kept in `build/`, so that it is compiled only once."""
    commit = COMMITS[release]
    folder = ROOT / "build" / "released" / commit
    if folder.exists():
        return folder
    files = _open_archive(commit, "quorate", *MANUAL)
    folder.parent.mkdir(parents=True, exist_ok=True)
    # Tests run in parallel, so the folder appears whole or not at all.
    with tempfile.TemporaryDirectory(dir=folder.parent) as staging:
        extracted = Path(staging, commit)
        with files:
            files.extractall(extracted)
        # Processes don't write bytecode under PYTHONDONTWRITEBYTECODE.
        compileall.compile_dir(extracted / "quorate", quiet=1)
        try:
            extracted.rename(folder)
        except OSError:
            if not folder.exists():
                raise
    return folder


def make_environment(release: str) -> dict[str, str]:
    """Return the environment in which `python -m quorate` and `import quorate` are those of a release."""
    return {**os.environ, "PYTHONPATH": str(extract_release(release)), "PYTHONSAFEPATH": "1"}


def read_manual(release: str) -> dict[str, bytes]:
    """Return the files of a release's manual, examples and recipes, by their paths."""
    with _open_archive(COMMITS[release], *MANUAL) as files:
        return {each.name: files.extractfile(each).read() for each in files if each.isfile()}


def _open_archive(commit: str, *paths: str) -> tarfile.TarFile:
    is_known = (ROOT / ".git").exists() and _run_git("cat-file", "-e", commit).returncode == 0
    if not is_known:
        pytest.skip(f"the git history lacks commit {commit}", allow_module_level=True)
    archive = _run_git("archive", commit, *paths)
    archive.check_returncode()
    return tarfile.open(fileobj=io.BytesIO(archive.stdout))


def _run_git(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True)
