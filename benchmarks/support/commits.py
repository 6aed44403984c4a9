"""Runs with the code of a commit: a copy of its files, on one core."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.support.figures import skip
from benchmarks.support.paths import ROOT


@dataclass(frozen=True)
class Checkout:
    """The files of a commit.

    Args:
        commit: its whole hash.
        tree: the folder that holds them.
    """

    commit: str
    tree: Path

    def start(self, *words: object, **settings: Any) -> subprocess.Popen[str]:
        """Start `quorate` with words; `settings` are those of `Popen`."""
        environment = os.environ | {"PYTHONPATH": str(self.tree), "OMP_NUM_THREADS": "1"}
        command = [sys.executable, "-W", "ignore", "-m", "quorate", *map(str, words), "--json"]
        return subprocess.Popen(
            command,
            cwd=self.tree,
            env=environment,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            **settings,
        )

    def digest(self, *words: object) -> str:
        """Return the digest of the parameters of a run that `quorate` starts or resumes, or its error."""
        process = self.start(*words)
        output, errors = process.communicate()
        if process.returncode:
            return f"error: {errors.strip().splitlines()[-1:]}"
        return str(json.loads(output.strip().splitlines()[-1])["parameters_sha256"])


def checkout(commit: str, tree: Path) -> Checkout:
    """Write the files of a commit to a folder."""
    found = subprocess.run(["git", "rev-parse", f"{commit}^{{commit}}"], cwd=ROOT, capture_output=True, text=True)
    if found.returncode:
        skip(f"there is no commit {commit} here: {found.stderr.strip()}")
    done = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=True)
    tree.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-xf", "-"], cwd=tree, input=done.stdout, check=True)  # `tarfile` filters need Python 3.11.4
    return Checkout(found.stdout.strip(), tree)
