"""What compared runs reveal about their training data: the best attacks of their privacy audits, side by side."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from rich.table import Table

from quorate.core import units
from quorate.runs.report.run_record import RunRecord, unique_run_names
from quorate.runs.report.table import Cell, build_terminal_table

Finding = Mapping[str, Any]
"""One result of a privacy audit; see `quorate.analyses.privacy_audit.records`."""


@dataclass(frozen=True)
class Leakage:
    """The attacks on a run that beat guessing by the most, across all parties.

    Args:
        samples: the best finding on reconstructing samples; None if no attack applies.
        membership: the best membership inference finding; None if no attack applies.
        refused: why the run could not be audited; "" if it was.
        reused: The number of attacks whose findings an earlier audit has stored.
    """

    samples: Finding | None = None
    membership: Finding | None = None
    refused: str = ""
    reused: int = 0

    @classmethod
    def from_findings(cls, findings: Sequence[Finding]) -> Leakage:
        """Select the strongest reconstruction and membership findings of an audit."""
        best = partial(max, key=lambda each: (each["leaks"], each["value"] - each["chance"]), default=None)
        samples = [each for each in findings if each["measure"].endswith(("dB", "%"))]
        inputs = [each for each in samples if not each["target"].startswith("labels")]
        return cls(best(inputs or samples), best([each for each in findings if each["measure"] == "AUC"]))

    def tables(self, records: Sequence[RunRecord], found: Sequence[Leakage]) -> list[tuple[Any, ...]]:
        """Return the report's leakage table for all runs; see `quorate.runs.report.trade_offs.Finding`."""
        reading = " ".join([READING, *(f"{note}." for note in notes(records, found))])
        return [("Leakage", TITLES, build_table_cells(records, found), reading, "leak")]

    def axes(self, found: Sequence[Leakage]) -> Iterator[tuple[str, list[float | None]]]:
        """Yield a plot axis (title, value per run) for each kind of attack whose metric is the same in all runs."""
        for what in ("samples", "membership"):
            findings = [getattr(each, what) for each in found]
            measures = {finding["measure"] for finding in findings if finding is not None}
            if len(measures) == 1:  # else they can't share an axis
                title = f"{'recovered samples' if what == 'samples' else what}, {measures.pop()}"
                yield title, [None if finding is None else finding["value"] for finding in findings]

    def as_json(self) -> dict[str, Any]:
        """Return the findings without recovered samples."""
        found: dict[str, Any] = {"refused": self.refused or None, "reused": self.reused}
        for name, finding in (("samples", self.samples), ("membership", self.membership)):
            found[name] = None if finding is None else {k: v for k, v in finding.items() if k != "samples"}
        return found


TITLES = ("run", "recovered", "guessing", "by", "membership", "guessing")
CAPTION = "* better than guessing, beyond what chance explains, or exact; stronger attacks may exist"
READING = (
    "The best attacks on each run, by any party. Recovered: how close a reconstructed sample is to the true one; from"
    " 30 dB on, an image looks like the original. Membership: the AUC of telling training samples from others."
    " Guessing: what the same party achieves without seeing anything of the run. Red: significantly better than"
    " guessing, or a sample was recovered exactly. Stronger attacks may exist."
)


def build_table_cells(records: Sequence[RunRecord], found: Sequence[Leakage]) -> list[list[Cell]]:
    """Return a table row per run, with a cell per title in `TITLES`; values that indicate a leak are marked."""
    return [
        [Cell(name), *_finding_cells(each.samples), *_finding_cells(each.membership)[:2]]
        for name, each in zip(unique_run_names(records), found, strict=True)
    ]


def _finding_cells(finding: Finding | None) -> list[Cell]:
    """Return a finding's three table cells: the attack's value, the guessing baseline, and the attacking party."""
    if finding is None:
        return [Cell(units.NOTHING)] * 3
    unit = finding["measure"].partition(", ")[2]
    value, chance = (f"{finding[name]:.3g} {unit}".rstrip() for name in ("value", "chance"))
    return [Cell(value, bool(finding["leaks"])), Cell(chance), Cell(finding["party"])]


def notes(records: Sequence[RunRecord], found: Sequence[Leakage]) -> list[str]:
    """Return notes on the runs that could not be audited, and on those whose findings were reused."""
    named = list(zip(unique_run_names(records), found, strict=True))
    refused = [f"{name} was not audited: {each.refused}" for name, each in named if each.refused]
    return refused + [f"{name}: findings of an earlier audit were reused" for name, each in named if each.reused]


def table(records: Sequence[RunRecord], found: Sequence[Leakage]) -> Table:
    """Return the runs' leakage results as a terminal table."""
    shown = build_terminal_table(TITLES, build_table_cells(records, found), "bold red")
    shown.caption = CAPTION
    return shown
