"""The server's check that a client reads tables by the same release's rules as the run."""

from __future__ import annotations

from collections.abc import Mapping

from quorate.engines.grpc.protocol import CLASSES, COLUMNS
from quorate.federated.statistics import STATISTICS

OLD_READING = f"{COLUMNS} read as in 0.3"
"""The fact in `Hello` that is 1 if tables are read as up to version 0.3; earlier servers ignore it by its prefix."""
UNREPORTED_READING = f"{OLD_READING} if unreported"
"""The server's entry with `OLD_READING` of the clients that don't report it; it is missing if that is unknown."""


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


def infer_reading_problem(facts: Mapping[str, float], fingerprints: Mapping[str, float]) -> str | None:
    """Apply `find_reading_problem` on Flower and in programs without rounds, and refuse an unknown reading.

    There, clients of 0.3 and 0.4 report the same facts, except that 0.4 reports a target's classes over gRPC.
    """
    if OLD_READING in facts or OLD_READING not in fingerprints:
        return find_reading_problem(facts, fingerprints)
    if UNREPORTED_READING in fingerprints:
        return find_reading_problem({OLD_READING: fingerprints[UNREPORTED_READING]}, fingerprints)
    if CLASSES in fingerprints:
        return find_reading_problem({OLD_READING: float(CLASSES not in facts)}, fingerprints)
    problem = "it may run version 0.3 or 0.4, which read cells such as `None` differently: upgrade it"
    if fingerprints[OLD_READING]:
        return problem
    return f"{problem}; or, if it runs 0.4, begin a new run with `predictors` in [task], which 0.3 does not accept"
