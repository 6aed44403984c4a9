"""Adapts the task `table` to the program `regression`, so that its model makes the regression's predictions."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.errors import DataError
from quorate.core.log import Notice
from quorate.tasks import Data, Task
from quorate.tasks.columns.earlier_runs import began_before_0_10
from quorate.tasks.data.new_rows import NewRows
from quorate.tasks.formula.matrix import Matrix
from quorate.tasks.tabular.formula_inputs import require_finite
from quorate.tasks.tabular.prediction import TableReader
from quorate.tasks.tabular.regression_models import FormulaModel, Risks, UnusedRisks, restore_columns


class MeanModel(nn.Module):
    """A linear predictor in float64, or its exponential, (n, inputs) -> (n,)."""

    def __init__(self, inputs: int, has_log_link: bool) -> None:
        """Create a float64 linear predictor, whose output is exponentiated if `has_log_link` is true."""
        super().__init__()
        self.linear, self.has_log_link = nn.Linear(inputs, 1, dtype=torch.float64), has_log_link

    def forward(self, x: Tensor) -> Tensor:
        """Return the means, rates or relative hazards."""
        eta: Tensor = self.linear(x.double()).squeeze(-1)
        return eta.exp() if self.has_log_link else eta


class _UnscoredTask(Task):
    """A task whose outputs can't be compared with its targets, such as hazards with events."""

    @property
    def has_loss(self) -> bool:
        return False


@dataclass(frozen=True)
class RegressionReader(TableReader):
    """Reads new rows, and says what their predictions mean.

    Args:
        notes: The notes for all rows.
        has_classes: Whether the model predicts the target's classes.
    """

    notes: Sequence[str] = ()
    has_classes: bool = True
    _matrix: Matrix | None = None
    _outputs: Sequence[str] = ()
    _has_site_effects: bool = False

    def __call__(self, path: Path) -> NewRows:
        """Read new rows for prediction, and add the regression's notes."""
        found = super().__call__(path)
        if self._has_site_effects and self.roles.owner:
            self._require_unknown_sites(path)
        if self._matrix is not None:
            columns = restore_columns(self._matrix, self.features[:-1], found.x)
            require_finite(self._matrix.formula.atoms, columns, "correct these rows, or leave their cells empty")
        return found._replace(notes=[*found.notes, *self._describe_missing(found.x), *map(Notice, self.notes)])

    def _require_unknown_sites(self, path: Path) -> None:
        """Raise `DataError` if new rows name their site, whose intercept the model does not have."""
        owner = self.roles.owner
        with self.source.reading():
            if began_before_0_10() or not self._open(path)(needed={}).columns.has(owner):
                return
        raise DataError(
            f"the new rows name their site in `{owner}`, but a model with `site_effects` predicts for the average site",
            f"remove `{owner}` from the new rows to accept that; or fit a model with a copy of `{owner}` as a predictor"
            " in place of `site_effects`",
        )

    def describe_inputs(self) -> list[str]:
        """Add what the predictions mean."""
        return [*super().describe_inputs(), *self.notes]

    def describe_outputs(self, rows: NewRows) -> NewRows:
        """Add the classes only if the regression predicts them."""
        if self.has_classes:
            return super().describe_outputs(rows)
        return rows._replace(classes=None, logits=False, decision=None, names=self._outputs)

    def _describe_missing(self, x: Tensor) -> list[str]:
        """Return a note on each predictor whose missing values were imputed, unless `TableReader` already notes it."""
        notes, predictors = list[str](), self.features[:-1]
        for feature, inputs in zip(predictors, x.split([each.width for each in predictors], dim=1), strict=True):
            if feature.kind == "category":
                count, stand_in = int((inputs.sum(dim=1) == 0).sum()), "the average effect of its categories"
            else:
                count, stand_in = int(inputs[:, 1:].sum()), "the training median"
            if count:
                notes.append(f"`{feature.name}`: {stand_in} replaces missing values in {count:,} of {len(x):,} rows")
        return notes


def adapt_task(
    task: Task, family: str, notes: Sequence[str], _risk_at: Sequence[float] = (), _has_site_effects: bool = False
) -> Task:
    """Return a table's task with the model for a regression family; most linear and logistic ones keep the table's own.

    Args:
        task: A task `table` with a linear model.
        notes: The notes that `predict` and `serve` show with their predictions.
    """
    reader = task.read_rows
    assert isinstance(reader, TableReader)
    settings = {each.name: getattr(reader, each.name) for each in fields(TableReader)}
    assert task.records is not None
    schema = task.records.schema
    matrix = None if schema._formula is None else Matrix(schema._formula, schema.predictors)
    settings |= {"notes": notes, "_matrix": matrix, "_outputs": [f"risk_{each:g}" for each in _risk_at]}
    settings["_has_site_effects"] = _has_site_effects
    task = replace(task, read_rows=RegressionReader(**settings, has_classes=family == "logistic"))
    predicts_target = family == "logistic" or (family == "linear" and not reader.features[-1].categories)
    model: Callable[[], nn.Module]
    if matrix is None:
        if predicts_target:
            return task
        model = partial(MeanModel, sum(each.width for each in reader.features[:-1]), family != "linear")
    else:
        model = partial(FormulaModel, matrix, reader.features[:-1], family, schema.event)
        if predicts_target and matrix.formula.outcome.column:
            return replace(task, model=model)
    if _risk_at:
        model = partial(_add_risks, model, len(_risk_at))
        train = _with_float_targets(task.train) if task.train.absent else task.train  # it then stands in for the test
        task = replace(task, train=train, test=_with_float_targets(task.test))
    task = replace(task, model=model, loss=_compute_placeholder_loss, metrics={})
    return _UnscoredTask(**{each.name: getattr(task, each.name) for each in fields(Task)})


def _adapt_for_evaluation(task: Task, family: str, notes: Sequence[str], risks: int) -> Task:
    """Return a table's task that loads a fitted regression, which has stored baseline hazards for `risks` times."""
    task = adapt_task(task, family, notes)
    if not risks:
        return task
    build = task.model
    return replace(task, model=lambda: nn.Sequential(build(), UnusedRisks(risks)))


def _compute_placeholder_loss(output: Tensor, y: Tensor) -> Tensor:
    """Return a loss that is never reported, for outputs (n,) or (n, k)."""
    return functional.mse_loss(output if output.dim() == 1 else output[:, 0], y.double())


def _add_risks(build: Callable[[], nn.Module], times: int) -> nn.Module:
    return nn.Sequential(build(), Risks(times))


def _with_float_targets(data: Data) -> Data:
    """Return a copy whose targets are no classes, so that several outputs are not taken for logits."""
    data = copy.copy(data)
    object.__setattr__(data, "y", data.y.double())
    return data
