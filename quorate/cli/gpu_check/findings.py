"""The results of the checks, which the ranks write down as they go, so that a crash or a hang shows where it was."""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Literal, NamedTuple

from quorate.core.errors import QuorateWarning
from quorate.core.files import to_json
from quorate.core.jsonl import append_line, read_lines

State = Literal["ok", "skipped", "FAILED"]


class Finding(NamedTuple):
    """The result of one check."""

    name: str
    state: State
    text: str
    seconds: float = 0.0


class Skipped(Exception):
    """A check can't run on this machine."""


class Mismatch(Exception):
    """A result is not that of the reference."""


def run_check(folder: Path, rank: int, name: str, check: Callable[[], str]) -> None:
    """Call a function that describes its result; only after an error other than a `Mismatch` do the checks end."""

    def note(state: State, text: str) -> None:
        finding = Finding(name, state, text, round(time.monotonic() - began, 1))
        append_line(folder / f"rank-{rank}.jsonl", to_json(finding._asdict()))

    began = time.monotonic()
    note("FAILED", "it did not end")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", QuorateWarning)
        try:
            state: State = "ok"
            text = check()
        except Skipped as error:
            state, text = "skipped", str(error)
        except Mismatch as error:
            state, text = "FAILED", str(error)
        except Exception as error:
            note("FAILED", f"{type(error).__name__}: {' '.join(str(error).split())[:500]}")
            raise
    notes = dict.fromkeys(str(each.message) for each in caught if issubclass(each.category, QuorateWarning))
    note(state, "; ".join([text, *notes]))


def read_findings(folder: Path) -> list[Finding]:
    """Return the result of each check: that of the first rank on which it has failed, or else that of rank 0."""
    found: dict[str, Finding] = {}
    for rank, path in enumerate(sorted(folder.glob("rank-*.jsonl"))):
        latest = {line["name"]: Finding(**line) for line in read_lines(path, warn=False)}
        for name, finding in latest.items():
            if finding.state == "FAILED" and (name not in found or found[name].state != "FAILED"):
                found[name] = finding._replace(text=f"rank {rank}: {finding.text}")
            found.setdefault(name, finding)
    return list(found.values())
