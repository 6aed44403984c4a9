"""The results of a study, as stored in `study.json` in the run folder. None means a withheld value."""

from __future__ import annotations

import math
import re
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, model_validator

from quorate.core.files import write_json

FILE = "study.json"
_CHANGE_OF_0_6 = re.compile(
    r"(Each site limits `.*|`.*` is rounded to steps of .*)(?=, because)|Robust errors may be too low(?=: one person)"
)
_POOLED_CLAIM = ", which gives the same estimates as the pooled rows."


class _Result(BaseModel):
    model_config = ConfigDict(frozen=True)


class Estimate(_Result):
    """A value with its 95 % confidence interval."""

    value: float
    lower: float | None = None
    upper: float | None = None


class Coefficient(_Result):
    """A row of `coefficients.csv`, in the column's own unit.

    Args:
        term: The name of the term, such as `age` or `sex[male]`.
        variable: The column; "" for the intercept.
        category: The category that is compared with `reference`; "" for a number.
        estimate: None if it can't be estimated; `note` then says why.
    """

    term: str
    variable: str = ""
    category: str = ""
    reference: str = ""
    estimate: float | None
    std_error: float | None = None
    lower: float | None = None
    upper: float | None = None
    p_value: float | None = None
    note: str = ""

    def rescale_for_ratio(self) -> tuple[float, Coefficient]:
        """Return a step of the predictor, and the coefficient per step.

        The step is 1, unless the ratio per unit would be unreadable, such as 1.000002 or 1e40. It is a power of ten.
        """
        size = max(abs(self.estimate or 0.0), self.std_error or 0.0)
        if self.category or not self.variable or not self.std_error or 1e-4 <= size <= 20:
            return 1.0, self
        step = 10.0 ** -math.ceil(math.log10(size))
        return step, self._rescale(step)

    def _rescale(self, step: float) -> Coefficient:
        """Return the coefficient per step."""
        values = {name: getattr(self, name) for name in ("estimate", "std_error", "lower", "upper")}
        return self.model_copy(update={name: each * step for name, each in values.items() if each is not None})


class HypothesisTest(_Result):
    """A row of `tests.csv`. The statistic has a chi-squared distribution, except in the test "F"."""

    test: Literal["Wald", "F", "proportional hazards", "log-rank"]
    term: str
    statistic: float
    df: int
    p_value: float


class Risk(_Result):
    """The risk of an event by some time, at one site or at all."""

    time: float
    site: int | None = None
    risk: Estimate


class Exclusion(_Result):
    """The number of rows that fail a criterion, and pass the earlier ones."""

    criterion: str
    rows: int | None


class Regression(_Result):
    """A fitted regression.

    Args:
        rows: The number of rows in the fit.
        incomplete_rows: The number of rows that were left out because a value is missing.
        dispersion: In Poisson regression, Pearson's chi-squared per degree of freedom; 1 is expected.
        dispersion_is_lower_bound: Whether the true dispersion may be larger, since sites with rules limit residuals.
        iterations: The number of rounds of the fit.
        method: Sentences for a paper's section on methods.
        warnings: Separation, collinearity, missing values and other findings that a reader must know.
        unadjusted: The coefficients of each predictor alone.
        risks: The absolute risks of a person with the values in `risk_profile`.
    """

    family: Literal["linear", "logistic", "poisson", "cox"]
    coefficients: tuple[Coefficient, ...]
    rows: int
    events: int | None = None
    incomplete_rows: int | None = None
    log_likelihood: float
    dispersion: float | None = None
    iterations: int
    converged: bool
    method: str = ""
    warnings: tuple[str, ...] = ()
    unadjusted: tuple[Coefficient, ...] = ()
    tests: tuple[HypothesisTest, ...] = ()
    risks: tuple[Risk, ...] = ()
    risk_profile: dict[str, float | str] = {}
    dispersion_is_lower_bound: bool = False

    @model_validator(mode="before")
    @classmethod
    def _correct_method(cls, stored: Any) -> Any:
        """If a result of 0.6 warns of changed values, name these in place of its claim of pooled estimates."""
        if not isinstance(stored, dict) or not isinstance(stored.get("warnings"), list):
            return stored
        matches = (_CHANGE_OF_0_6.match(str(each)) for each in stored["warnings"])
        changes = ". ".join(each[0] for each in matches if each)
        if not changes:
            return stored
        correction = f". {changes}. The results can therefore differ from those of the pooled rows."
        return stored | {"method": str(stored.get("method", "")).replace(_POOLED_CLAIM, correction)}


class CalibrationBin(_Result):
    """Rows with similar predictions: their mean prediction, and their mean outcome."""

    rows: int
    predicted: float
    observed: Estimate


class Performance(_Result):
    """The quality of predictions on a set of rows.

    Args:
        measures: The metrics by name: `auc`, `brier`, `calibration_slope`, `observed_over_expected`, `sensitivity`,
            `specificity`, `accuracy`, `r2`, `rmse`, `concordance` and others.
        roc: Points (1 - specificity, sensitivity) of the ROC curve.
        note: The reason why metrics are missing.
    """

    rows: int | None = None
    events: int | None = None
    measures: dict[str, Estimate] = {}
    roc: tuple[tuple[float, float], ...] = ()
    calibration: tuple[CalibrationBin, ...] = ()
    note: str = ""


class Gain(_Result):
    """The difference between the federated model and a site's own one, on the same rows of that site."""

    measure: str
    difference: Estimate | None = None
    verdict: Literal["better", "worse", "can't tell"]
    note: str = ""


class Validation(_Result):
    """One way to evaluate the model: on the rows of its fit, on held-out rows, in folds, or at the site left out.

    An "external" one scores a model that the run has not fitted. An "overlapping" one has test rows that repeat
    training rows.
    """

    design: Literal["apparent", "held_out", "cross_validation", "leave_one_site_out", "external", "overlapping"]
    folds: int | None = None
    threshold: float | None = None
    pooled: Performance
    by_site: dict[int, Performance] = {}
    gains: dict[int, Gain] = {}
    method: str = ""
    warnings: tuple[str, ...] = ()
    _reversed_sites: tuple[int, ...] = ()

    @property
    def _is_of_test_rows(self) -> bool:
        return self.design in ("held_out", "overlapping")


class Cell(_Result):
    """A cell of the cohort's table: a count with its fraction, or a mean with its standard deviation and quartiles."""

    count: int | None = None
    share: float | None = None
    mean: float | None = None
    std: float | None = None
    quartiles: tuple[float, float, float] | None = None


class CohortRow(_Result):
    """A row of the cohort's table, with a cell for each column."""

    variable: str
    kind: Literal["rows", "mean", "category", "missing"]
    category: str = ""
    cells: tuple[Cell, ...]


class CohortColumn(_Result):
    """A column of the cohort's table: all rows, those with one outcome, those of one site, or of one group."""

    outcome: str | None = None
    site: int | None = None
    group: str | None = None


class Cohort(_Result):
    """The description of a study's rows ("Table 1").

    Args:
        by_group: The table of the predictors by the categories of `describe_by`.
        grouped_by: In that table, the name of this column.
    """

    columns: tuple[CohortColumn, ...]
    rows: tuple[CohortRow, ...]
    min_cell: int
    notes: tuple[str, ...] = ()
    by_group: Cohort | None = None
    grouped_by: str = ""


class SurvivalCurve(_Result):
    """A Kaplan-Meier curve at the times of the agreed grid.

    Args:
        at_start: The rows at risk before any event, also if time 0 is withheld; None if withheld or before 0.6.
        omission: The sentences of `note` that say what is withheld, and how to get it.
    """

    label: str
    times: tuple[float, ...]
    survival: tuple[Estimate, ...]
    at_risk: tuple[int | None, ...]
    note: str = ""
    at_start: int | None = None
    omission: str = ""


class Study(_Result):
    """All results of a study.

    Args:
        sites: The name of each site that took part, by its number.
        target: The outcome's column.
        outcome: The function of it that is regressed, such as `log(cost)`; None: the column itself.
        event: The class that counts as the event.
        time: The column with times.
        units: The unit of some numeric columns, by name.
    """

    version: Literal[1] = 1
    sites: dict[int, str]
    target: str
    outcome: str | None = None
    event: str | None = None
    time: str | None = None
    units: dict[str, str] = {}
    cohort: Cohort | None = None
    survival: tuple[SurvivalCurve, ...] = ()
    regression: Regression | None = None
    validations: tuple[Validation, ...] = ()
    exclusions: tuple[Exclusion, ...] = ()
    notes: tuple[str, ...] = ()


def write_study(run: Path, study: Study) -> None:
    """Write a study's results to `study.json` in the run folder."""
    write_json(run / FILE, study.model_dump(mode="json"))


def read_study(run: Path) -> Study | None:
    """Read a study's results from a run folder; None if it has none."""
    path = run / FILE
    return Study.model_validate_json(path.read_bytes()) if path.exists() else None
