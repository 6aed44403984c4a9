"""The environment that holds other systems for comparison: `make bench-peers` creates it."""

from __future__ import annotations

from benchmarks.support.paths import ROOT

_ENVIRONMENT = ROOT / ".bench-venv"


def interpreter(package: str) -> str | None:
    """Return the environment's Python if a package is installed there."""
    installed = any(_ENVIRONMENT.glob(f"lib/python*/site-packages/{package}"))
    return str(_ENVIRONMENT / "bin" / "python") if installed else None
