"""The results object that the Python API returns for an experiment."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from quorate.analyses.experiments import page, tables
from quorate.analyses.experiments.experiment import Experiment
from quorate.core.own_inputs import protect_inputs

if TYPE_CHECKING:
    import polars


@dataclass(frozen=True, repr=False)
class Results(Experiment):
    """The result of an experiment, shown as a table when printed or at the end of a notebook cell.

    Args:
        report: path of the HTML report with the charts.
    """

    report: Path

    @classmethod
    def from_experiment(cls, found: Experiment, title: str, to: Path) -> Results:
        """Write the experiment's HTML report to the path `to`, and return its `Results`."""
        return cls(found.rows, found.measure, page.write(found, title, to))

    def frame(self) -> polars.DataFrame:
        """Return a data frame with a row for each run; `to_pandas()` converts it."""
        return tables.frame(self)

    def write(self, to: Path | str) -> Path:
        """Write a table: .tex or .md with means and standard deviations, or .csv with a row for each run."""
        with protect_inputs([each.get("run") for each in tables.records(self)], [to]):
            return tables.write(self, Path(to))

    def __repr__(self) -> str:
        return tables.text(self)

    def _repr_html_(self) -> str:
        return page.render_notebook_html(self)
