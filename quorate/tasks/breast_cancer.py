"""The breast cancer table of scikit-learn: 569 tumours, 30 measurements of their cell nuclei, two classes; no download.

Source: Wolberg, Mangasarian, Street and Street, "Breast Cancer Wisconsin (Diagnostic)", UCI, 1993.
"""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional

from quorate.core.errors import RecipeError
from quorate.tasks import Data, Task, accuracy

_TEST_PERIOD = 5  # every fifth row is for the test


def breast_cancer(*, hidden: int = 0) -> Task:
    """Tell malignant tumours (0) from benign ones (1); every fifth row is in the test set.

    Args:
        hidden: The number of units of a hidden layer with ReLU; 0 for logistic regression.

    Returns:
        A task with x (n, 30), float32 and standardised by the training rows, and y (n,), int64.

    Raises:
        RecipeError: If `hidden` is negative.
    """
    from sklearn.datasets import load_breast_cancer

    if hidden < 0:
        raise RecipeError(f"`hidden` is the number of hidden units, 0 or more; got {hidden}", "hidden = 0")
    x, y = (torch.from_numpy(each) for each in load_breast_cancer(return_X_y=True))
    test = torch.arange(len(y)) % _TEST_PERIOD == 0
    x, y = ((x - x[~test].mean(0)) / x[~test].std(0)).float(), y.long()

    def build_model() -> nn.Module:
        """Build a two-class MLP with one hidden layer, or a linear classifier if `hidden` is 0."""
        if not hidden:
            return nn.Sequential(nn.Linear(30, 2))
        return nn.Sequential(nn.Linear(30, hidden), nn.ReLU(), nn.Linear(hidden, 2))

    return Task(
        model=build_model,
        loss=functional.cross_entropy,
        train=Data(x[~test], y[~test]),
        test=Data(x[test], y[test]),
        metrics={"accuracy": accuracy},
    )
