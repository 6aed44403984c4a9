"""The code of a release, taken from the git history, for tests that start its workers and sites."""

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
COMMITS = {"0.6": "494afe18", "0.7": "4458655f", "0.8": "639988ad"}


def extract_release(release: str) -> Path:
    """Return a folder with the package of a release. It is kept in `build/`, so that it is compiled only once."""
    commit = COMMITS[release]
    folder = ROOT / "build" / "released" / commit
    if folder.exists():
        return folder
    is_known = (ROOT / ".git").exists() and _run_git("cat-file", "-e", commit).returncode == 0
    if not is_known:
        pytest.skip(f"the git history lacks commit {commit}")
    archive = _run_git("archive", commit, "quorate")
    archive.check_returncode()
    folder.parent.mkdir(parents=True, exist_ok=True)
    # Tests run in parallel, so the folder appears whole or not at all.
    with tempfile.TemporaryDirectory(dir=folder.parent) as staging:
        extracted = Path(staging, commit)
        with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
            files.extractall(extracted)
        compileall.compile_dir(extracted, quiet=1)  # processes don't write bytecode under PYTHONDONTWRITEBYTECODE
        try:
            extracted.rename(folder)
        except OSError:
            if not folder.exists():
                raise
    return folder


def make_environment(release: str) -> dict[str, str]:
    """Return the environment in which `python -m quorate` and `import quorate` are those of a release."""
    return {**os.environ, "PYTHONPATH": str(extract_release(release)), "PYTHONSAFEPATH": "1"}


def _run_git(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True)
