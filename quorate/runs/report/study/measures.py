"""The names, explanations and formats of metrics and validation designs."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from quorate.runs.report.study.numbers import _format_index, _format_share, format_amount
from quorate.statistics.results import Estimate, Performance, Study, Validation


@dataclass(frozen=True)
class Measure:
    """How a metric is displayed.

    Args:
        title: The metric's name inside a sentence.
        form: "index" has up to three decimals, "ratio" usually two, "share" is a percentage,
            and "amount" has the outcome's unit.
        chance: The value of a model that knows nothing, which forest plots mark.
    """

    title: str
    meaning: str = ""
    form: Literal["index", "share", "ratio", "amount"] = "amount"
    chance: float | None = None

    @property
    def heading(self) -> str:
        """The metric's name with a capital first letter."""
        return self.title[:1].upper() + self.title[1:]

    def format(self, estimate: Estimate) -> tuple[str, str]:
        """Return the texts of a value and of its interval."""
        if self.form == "index":
            return _format_index(estimate)
        if self.form == "share":
            return _format_share(estimate)
        return format_amount(estimate, least_decimals=2 if self.form == "ratio" else 0)


MEASURES = {
    "auc": Measure("AUC", "How often an event ranks above a non-event; 0.5 is chance", "index", 0.5),
    "concordance": Measure("concordance", "How often earlier events have higher risks; 0.5 is chance", "index", 0.5),
    "r2": Measure("R\N{SUPERSCRIPT TWO}", "The fraction of the outcome's variance that is explained", "index", 0.0),
    "rmse": Measure("RMSE", "The root of the mean squared error, in the outcome's unit"),
    "mae": Measure("mean absolute error", "In the outcome's unit"),
    "brier": Measure("Brier score", "The mean squared error of the probabilities; lower is better", "index"),
    "calibration_slope": Measure("calibration slope", "1 is ideal; below 1, predictions are too extreme", "ratio"),
    "mean_error": Measure("mean error", "0 is ideal; above 0, predictions are too low"),
    "observed_over_expected": Measure("observed / expected", "1 is ideal; above 1, predictions are too low", "ratio"),
    "sensitivity": Measure("sensitivity", "Rows with the event that are predicted to have it", "share"),
    "specificity": Measure("specificity", "Rows without the event that are predicted not to have it", "share"),
    "accuracy": Measure("accuracy", "Rows whose class is predicted correctly", "share"),
}  # fmt: skip
"""The known metrics, in the order of the tables."""
MOST_SITES = 100
"""The largest number of sites that the report lists one by one."""
_MAIN = ("auc", "concordance", "r2", "accuracy")

DESIGNS = {
    "external": (
        "Validation of an existing model",
        "The sites scored a given model, and did not train it. If it was fitted to some of these rows, the figures are"
        " optimistic.",
    ),
    "leave_one_site_out": (
        "Leave-one-site-out validation",
        "Each site tested a model that was fitted without it. This estimates how the model works at a new site.",
    ),
    "cross_validation": (
        "Cross-validation",
        "Each row was predicted by a model that was fitted without its fold. This estimates how the model works for"
        " new people at the same sites.",
    ),
    "held_out": (
        "Held-out rows",
        "The model was tested on rows that were set aside before it was fitted. This estimates how it works for new"
        " people at the same sites.",
    ),
    "overlapping": (
        "Test rows that repeat training rows (optimistic)",
        "The model was fitted to some or all of the rows on which it was tested. Expect worse figures for new people.",
    ),
    "apparent": (
        "Apparent performance (optimistic)",
        "The model was tested on the rows to which it was fitted. These figures are optimistic: expect worse ones for"
        " new people.",
    ),
}
"""The title and the explanation of each design, the most demanding one first."""


def find_measure(name: str) -> Measure:
    """Return how to display a metric, with a default for unknown ones."""
    return MEASURES.get(name) or Measure(name.replace("_", " "))


def list_measures(performances: Iterable[Performance]) -> list[str]:
    """Return the names of all metrics that occur, in the order of the tables."""
    found = dict.fromkeys(name for each in performances for name in each.measures)
    return [name for name in MEASURES if name in found] + [name for name in found if name not in MEASURES]


def choose_main_measure(validation: Validation) -> str | None:
    """Return the name of the metric that the summary and the forest plot show; None if there is no metric."""
    names = list_measures([validation.pooled, *validation.by_site.values()])
    return next((name for name in (*_MAIN, *names) if name in names), None)


def sort_validations(study: Study) -> list[Validation]:
    """Return a study's validations, the most demanding one first."""
    return sorted(study.validations, key=lambda each: list(DESIGNS).index(each.design))


def name_design(validation: Validation) -> str:
    """Return the title of a validation."""
    if validation.design == "cross_validation" and validation.folds:
        return f"{validation.folds}-fold cross-validation"
    return DESIGNS[validation.design][0]


def name_site(study: Study, number: int) -> str:
    """Return the name of a site."""
    return study.sites.get(number, f"site {number}")
