"""The model of the task `vertical_table`: a logistic regression plus a network for what the regression misses.

The logits are the sum of both. The regression has the penalty of scikit-learn's `LogisticRegression`. The network's
penalty is so strong that its weights fall to 0 unless the rows show a pattern that stands out from noise. The model is
thus the regression on a small or linear table, and gains from curves and interactions where the rows show them.

Source of the sum: Cheng et al., "Wide & deep learning for recommender systems", 2016.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import sqrt

import torch
from torch import Tensor, nn

from quorate.tasks.vertical import PartyModel
from quorate.tasks.vertical.encoding import LINEAR_INPUTS, count_levels

# Adam moves a weight by about its learning rate in a step, and 1,000 steps at 0.003 must reach coefficients of 5.
_GAIN = 3.0
# Neighbouring bins are strongly correlated. At full size, the network fits the noise of a table with two columns.
_BIN_SCALE = 0.5
_USUAL_PENALTY = 10.0
# Random labels give the network's gradient a norm of the order sqrt(rows * columns), while a true pattern's grows with
# the rows. With 0.2 of that as the penalty, the network fits random labels; with 0.4, it still finds the product of two
# columns in 500 rows.
_NOISE_LEVEL = 0.4


class TableModel(PartyModel):
    """Each party's layers for its own columns, and the top model that joins their outputs.

    Args:
        columns: The number of columns of each party.
        bins: The number of bins of a column.
        hidden: The width of the network's layers.
    """

    penalty = _USUAL_PENALTY

    def __init__(self, columns: Mapping[str, int], bins: int, hidden: int, classes: int) -> None:
        parts = {
            name: (count * (bins + LINEAR_INPUTS), _PartyLayers(count, bins, hidden, classes)) if count else None
            for name, count in columns.items()
        }
        super().__init__(parts, _TopLayers(sum(map(bool, columns.values())), hidden, classes))
        self._columns = sum(columns.values())
        self._classes = classes

    def weigh_penalty(self, name: str, rows: int) -> float:
        """Return the factor of `penalty` for a parameter; see `PartyModel.weigh_penalty`."""
        _, layer, kind = name.split(".")
        if kind == "bias":
            return 0.0
        if layer in ("slopes", "levels"):
            # For two classes, scikit-learn penalises the difference of the two logits' weights.
            return _GAIN**2 * (2 if self._classes == 2 else 1) / _USUAL_PENALTY
        return _NOISE_LEVEL * sqrt(rows * self._columns) / _USUAL_PENALTY


class _PartyLayers(nn.Module):
    """Computes a party's hidden units, and its columns' term of the regression's logits."""

    def __init__(self, columns: int, bins: int, hidden: int, classes: int) -> None:
        super().__init__()
        self.columns = columns
        self.levels_per_column = count_levels(bins)
        self.hidden = nn.Linear(columns * (bins + 1), hidden)
        self.slopes = nn.Linear(columns, classes)
        self.levels = nn.Embedding(columns * self.levels_per_column, classes)
        nn.init.uniform_(self.slopes.weight, -0.1 / sqrt(columns), 0.1 / sqrt(columns))
        nn.init.zeros_(self.slopes.bias)
        nn.init.zeros_(self.levels.weight)

    def forward(self, x: Tensor) -> Tensor:
        """Map inputs (n, columns * (bins + 2)) to activations (n, hidden + classes)."""
        cells = x.unflatten(1, (self.columns, -1))
        bins, value, level = cells[..., :-2], cells[..., -2], cells[..., -1]
        units = self.hidden(torch.cat([_BIN_SCALE * bins.flatten(1), value], dim=1)).relu()
        first_levels = self.levels_per_column * torch.arange(self.columns, device=x.device)
        index = (level * self.levels_per_column).round().long().clamp(0, self.levels_per_column - 1)
        logits = self.slopes(value) + self.levels(first_levels + index).sum(dim=1)
        return torch.cat([units, _GAIN * logits], dim=1)


class _TopLayers(nn.Module):
    """Adds the network's output to the parties' terms of the regression."""

    def __init__(self, parties: int, hidden: int, classes: int) -> None:
        super().__init__()
        self.parties = parties
        self.hidden = nn.Linear(parties * hidden, hidden)
        self.output = nn.Linear(hidden, classes, bias=False)

    def forward(self, activations: Tensor) -> Tensor:
        """Map the activations of all parties (n, parties * (hidden + classes)) to logits (n, classes)."""
        by_party = activations.unflatten(1, (self.parties, -1))
        units, terms = by_party.split([self.output.in_features, self.output.out_features], dim=2)
        logits: Tensor = terms.sum(dim=1) + _GAIN * self.output(self.hidden(units.flatten(1)).relu())
        return logits


def build_model_of_0_9(columns: Mapping[str, int], bins: int, hidden: int, classes: int) -> PartyModel:
    """Build the model of a run that began with version 0.9 or earlier: only a network, on the bins."""
    parts = {
        name: (bins * count, nn.Sequential(nn.Linear(bins * count, hidden), nn.ReLU())) if count else None
        for name, count in columns.items()
    }
    joined = hidden * sum(part is not None for part in parts.values())
    return PartyModel(parts, nn.Sequential(nn.Linear(joined, hidden), nn.ReLU(), nn.Linear(hidden, classes)))
