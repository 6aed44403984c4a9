"""The folders of the repository, and the commands that start its benchmarks."""

from __future__ import annotations

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BENCHMARKS = ROOT / "benchmarks"
PEERS = BENCHMARKS / "peers"
RESULTS = BENCHMARKS / "results"


def find_scripts(root: Path = ROOT) -> dict[str, Path]:
    """Return the Python files of a checkout's `benchmarks/` by name. No two files have the same name."""
    return {path.stem: path for path in sorted((root / "benchmarks").rglob("*.py")) if path.stem != "__init__"}


def module_name(script: Path | str, root: Path = ROOT) -> str:
    """Return the name by which `python -m` finds a file of a checkout."""
    return ".".join(Path(script).resolve().relative_to(root.resolve()).with_suffix("").parts)


def python_command(script: Path | str) -> list[str]:
    """Return the command that runs a file of `benchmarks/` as a module, from the repository's root."""
    return [sys.executable, "-m", module_name(script)]
