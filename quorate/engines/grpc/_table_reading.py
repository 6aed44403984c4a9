"""The server's check that a client reads tables by the same release's rules as the run."""

from __future__ import annotations

from collections.abc import Mapping

from quorate.engines.grpc.protocol import COLUMNS
from quorate.federated.statistics import STATISTICS

OLD_READING = f"{COLUMNS} read as in 0.3"
"""The fact in `Hello` that is 1 if tables are read as up to version 0.3; earlier servers ignore it by its prefix."""


def complete_facts(facts: Mapping[str, float]) -> dict[str, float]:
    """Return the facts of a client of a federated program, with its version's reading if it reports none."""
    is_before_0_4 = STATISTICS not in facts
    return {OLD_READING: float(is_before_0_4), **facts}


def find_reading_problem(facts: Mapping[str, float], fingerprints: Mapping[str, float]) -> str | None:
    """Return why a client would read other values from the same cells; None if it would not, or that is unknown."""
    if OLD_READING not in facts or OLD_READING not in fingerprints or facts[OLD_READING] == fingerprints[OLD_READING]:
        return None
    if fingerprints[OLD_READING]:
        return (
            "this run reads cells such as `None` and `4th` as version 0.3 did, and the client does not: install the"
            ' server\'s version; if it is still rejected, write preprocessing = "0.3" in its [task]'
        )
    return (
        "it reads cells such as `None` as version 0.3 did, and this run does not: upgrade it, or begin a new run with"
        ' preprocessing = "0.3" in [task] wherever 0.5 or later runs'
    )
