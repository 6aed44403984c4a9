"""Runs the privacy audit of a finished run, for a comparison of runs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from quorate.analyses.leakage_report import Leakage
from quorate.analyses.privacy_audit import comparison
from quorate.core.errors import QuorateError

AUDITS = Path("audits")
"""The folder of cached audit results, with a subfolder per recipe; `quorate audit` resumes from the same cache."""


def leakage(run: Path, data: Path | None, progress: Callable[[float], None], fresh: bool = False) -> Leakage:
    """Run or resume the privacy audit of a finished run, and return its strongest attacks.

    Args:
        run: the run folder.
        data: the folder of data sets; None: the one that the run used.
        progress: callback that receives the completed fraction.
        fresh: Whether to repeat the parts that are stored.
    """
    try:
        subject = comparison.load_subject(run, None, data)
        found = comparison.run(subject, AUDITS / subject.recipe.name, False, progress, fresh).audits[0]
        return replace(Leakage.from_findings(found.findings), reused=found.reused)
    except QuorateError as error:
        return Leakage(refused=error.problem)
