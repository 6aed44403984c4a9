"""The digits data set of scikit-learn: 1,797 images of 8 x 8 pixels, ten classes; no download.

Source: Alpaydin and Kaynak, "Optical recognition of handwritten digits", UCI, 1998 (its test part).
"""

from __future__ import annotations

import importlib.util
from functools import cache
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.tasks import Data, Task, accuracy

TEST_SHARE = 0.2  # share of each class


def digits(*, hidden: int = 64) -> Task:
    """Classify digits with one hidden layer; a fixed fifth of each class is the test set.

    Args:
        hidden: units of the hidden layer, with ReLU.

    Returns:
        A task with x (n, 64), float32 in [0, 1], and y (n,), int64.

    Raises:
        RecipeError: if there is no hidden unit.
    """
    if hidden < 1:
        raise RecipeError(f"`hidden` is the number of hidden units, at least 1; got {hidden}", "hidden = 64")
    pixels, labels = _load()
    x, y = torch.from_numpy(pixels).float() / 16, torch.from_numpy(labels).long()
    test = _test_mask(y)
    return Task(
        model=lambda: nn.Sequential(nn.Linear(64, hidden), nn.ReLU(), nn.Linear(hidden, 10)),
        loss=functional.cross_entropy,
        train=Data(x[~test], y[~test]),
        test=Data(x[test], y[test]),
        metrics={"accuracy": accuracy},
    )


@cache
def _load() -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return pixels (n, 64) and labels (n,), read directly from scikit-learn's file to avoid its slow import."""
    spec = importlib.util.find_spec("sklearn")
    folders = (spec.submodule_search_locations if spec else None) or ()
    path = next((path for folder in folders if (path := Path(folder, "datasets/data/digits.csv.gz")).is_file()), None)
    if path is None:
        from sklearn.datasets import load_digits

        pixels, labels = load_digits(return_X_y=True)
        return pixels, labels
    rows = np.loadtxt(path, delimiter=",")
    return rows[:, :-1], rows[:, -1]


def _test_mask(y: Tensor) -> Tensor:
    """Return a mask (n,) that selects a fixed fifth of each class as the test set."""
    test = torch.zeros(len(y), dtype=torch.bool)
    generator = Rand(0).fold("digits", "test").generator()
    for label in range(10):
        index = (y == label).nonzero()[:, 0]
        test[index[torch.randperm(len(index), generator=generator)[: round(TEST_SHARE * len(index))]]] = True
    return test
