"""The layers with which a regression predicts from a formula, and turns relative hazards into risks."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from quorate.tasks.columns.encoding import Feature
from quorate.tasks.formula.matrix import Matrix


def restore_columns(matrix: Matrix, inputs: Sequence[Feature], x: Tensor) -> dict[str, Tensor]:
    """Return a formula's columns from a table's inputs (n, width); a missing number becomes the median."""
    columns = {}
    blocks = x.double().split([each.width for each in inputs], dim=1)
    for (name, index), feature, block in zip(matrix.indices.items(), inputs, blocks, strict=True):
        if feature.kind != "category":
            median = torch.tensor([matrix.predictors[index].center], dtype=torch.float64)
            block = block[:, 0] * feature.scale + block[:, 1] * median
        columns[name] = block
    return columns


class FormulaModel(nn.Module):
    """Maps a table's inputs to logits (n, 2), or to means, rates or relative hazards (n,).

    For each column of categories, `mixtures` (levels + 1, levels) says what each level counts as; the last row is that
    of a missing value.
    """

    def __init__(self, matrix: Matrix, inputs: Sequence[Feature], family: str, event: int | None) -> None:
        super().__init__()
        self._matrix = matrix
        self._inputs = inputs
        self._family = family
        self._event = event
        self.linear = nn.Linear(len(matrix.products), 1, dtype=torch.float64)
        widths = [each.width for each in inputs if each.kind == "category"]
        self.mixtures = nn.ParameterList(torch.eye(width + 1, width, dtype=torch.float64) for width in widths)

    def forward(self, x: Tensor) -> Tensor:
        """Return the predictions; NaN where the formula is undefined."""
        columns = restore_columns(self._matrix, self._inputs, x)
        factors = [name for name, each in columns.items() if each.dim() == 2]
        for name, mixture in zip(factors, self.mixtures, strict=True):
            is_missing = 1 - columns[name].sum(dim=1, keepdim=True)
            columns[name] = torch.cat([columns[name], is_missing], dim=1) @ mixture
        eta: Tensor = self.linear(self._matrix.compute(columns)).squeeze(-1)
        for offset in self._matrix.formula.offsets:
            eta = eta + offset.expression.compute(columns)
        eta = eta.masked_fill(eta.abs() == math.inf, math.nan)
        if self._family == "logistic":
            return torch.stack([eta * float(self._event == each) for each in range(2)], dim=1)
        return eta if self._family == "linear" else eta.exp()


class Risks(nn.Module):
    """Maps relative hazards (n,) to the risks (n, k) of an event by k times; NaN where the baseline hazard is 0."""

    def __init__(self, times: int) -> None:
        super().__init__()
        self.baseline = nn.Parameter(torch.ones(times, dtype=torch.float64))

    def forward(self, hazards: Tensor) -> Tensor:
        """Return the risks."""
        risks = 1 - (-hazards[:, None] * self.baseline).exp()
        return risks.masked_fill(self.baseline <= 0, math.nan)


class UnusedRisks(Risks):
    """Loads the parameters of `Risks`, but passes on the relative hazards, whose order no rounding to 1 destroys."""

    def forward(self, hazards: Tensor) -> Tensor:
        """Return the relative hazards."""
        return hazards
